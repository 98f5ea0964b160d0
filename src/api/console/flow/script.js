// Restores the script of a step, whose placeholders `model/jobs/array/shell_line.rs` has turned into variables.
import { asTyped } from "../format.js";

const ASSIGNMENTS = /^(flockwork_[a-z]+_\d+=\$(1|\{1\?\}); shift; )+/;
/** A variable with the quotes that were added for it. The second group is the position of its argument. */
const VARIABLE = /('"(?=\$\{\w+\??\}"')|(?<!\\)"(?=\$\{\w+\??\}")|)\$\{flockwork_[a-z]+_(\d+)\??\}("'|"|)/g;

/**
 * Returns the script of `sh -c`, with placeholders in an array and with their values in a task. Other commands have none.
 * @param {{ command?: string[], array?: object }} spec
 * @returns {string | null}
 */
export function scriptOf({ command = [], array }) {
  const [program, flag, script, name, ...values] = command;
  if (program !== "sh" || flag !== "-c" || !script) return null;
  // The script alone would hide the user's own arguments.
  const assigned = script.match(ASSIGNMENTS)?.[0].match(/shift/g)?.length;
  if (name !== undefined && values.length !== assigned) return null;
  const restore = (whole, opening, position, closing) => {
    const value = values[position];
    if (value === undefined) return whole;
    return array ? value + closing.slice(opening.length) : opening + value.replace(/["$`\\]/g, "\\$&") + closing;
  };
  return asTyped(script.replace(ASSIGNMENTS, "").replace(VARIABLE, restore));
}
