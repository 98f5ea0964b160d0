// Restores the script of a step, whose placeholders `cli/submit/flow_file/shell_line.rs` has turned into variables.
import { asTyped } from "../format.js";

const ASSIGNMENTS = /^(flockwork_(cell|part)_\d+=\$1; shift; )+/;
/** A variable with the quotes that were added for it. The second group is the position of its argument. */
const VARIABLE = /('"(?=\$\{\w+\}"')|(?<!\\)"(?=\$\{\w+\}")|)\$\{flockwork_(?:cell|part)_(\d+)\}("'|"|)/g;

/**
 * Returns the script of `sh -c`, with placeholders in an array and with their values in a task. Other commands have none.
 * @param {{ command?: string[], array?: object }} spec
 * @returns {string | null}
 */
export function scriptOf({ command = [], array }) {
  const [program, flag, script, name, ...values] = command;
  if (program !== "sh" || flag !== "-c" || !script || (name !== undefined && !ASSIGNMENTS.test(script))) return null;
  const restore = (whole, opening, position, closing) => {
    const value = values[position];
    if (value === undefined) return whole;
    return array ? value + closing.slice(opening.length) : opening + value.replace(/["$`\\]/g, "\\$&") + closing;
  };
  return asTyped(script.replace(ASSIGNMENTS, "").replace(VARIABLE, restore));
}
