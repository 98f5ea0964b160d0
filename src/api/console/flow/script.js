// Restores the script of a step or an array, whose placeholders `model/jobs/array/shell_line.rs` has turned into variables.
import { asTyped } from "../format.js";

const ASSIGNMENTS = /^(flockwork_run=\$1; shift; )?(flockwork_[a-z]+_\d+=\$(1|\{1\?\}); shift; )+/;
/** A variable with the quotes that were added for it. The second group is the position of its argument. */
const VARIABLE = /('"(?=\$\{\w+\??\}"')|(?<!\\)"(?=\$\{\w+\??\}")|)\$\{flockwork_[a-z]+_(\d+)\??\}("'|"|)/g;
const SHELL = /^(ba|da|a|k|mk|z)?sh$/;

/** @typedef {{ command?: string[], array?: object }} Spec */

/**
 * Returns the words of the user, with placeholders in an array and with their values in a task.
 * @param {Spec} spec
 * @returns {string[]}
 */
export function commandOf({ command = [], array }) {
  const at = command.findIndex((word) => ASSIGNMENTS.test(word));
  if (at < 0) return command.map(asTyped);
  const [script, name, ...rest] = command.slice(at);
  const [assignments, writtenLine] = script.match(ASSIGNMENTS);
  const values = rest.splice(0, assignments.match(/shift/g).length).slice(writtenLine ? 1 : 0);
  const restore = (whole, opening, position, closing) => {
    const value = values[position];
    if (value === undefined) return whole;
    return array ? value + closing.slice(opening.length) : opening + value.replace(/["$`\\]/g, "\\$&") + closing;
  };
  // The name of the shell was added as `$0` if the user gave none.
  const own = rest.length === 0 && SHELL.test(name ?? "sh") ? [] : [name, ...rest];
  return [...command.slice(0, at), script.slice(assignments.length).replace(VARIABLE, restore), ...own].map(asTyped);
}

/**
 * Returns the script of `sh -c`. Other commands have none.
 * @param {Spec} spec
 * @returns {string | null}
 */
export function scriptOf(spec) {
  const [program, flag, script, ...own] = commandOf(spec);
  // The script alone would hide the user's own arguments.
  return program === "sh" && flag === "-c" && script && own.length === 0 ? script : null;
}
