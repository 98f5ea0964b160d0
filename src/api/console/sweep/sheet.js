// Arranges tasks in the columns of `flockwork results`, and filters, sorts and writes them. All functions are pure.
import { byName } from "../format.js";
import { numberIn } from "./cells.js";

/** @typedef {import("./array.js").Task} Task */
/** @typedef {{ name: string, kind: "own" | "input" | "result", text: (task: Task) => string }} Column */

const OWN_COLUMNS = Object.entries({
  task: (task) => String(task.number),
  state: (task) => task.state ?? "",
  reused: (task) => String(Boolean(task.job?.reused_from)),
  seconds: (task) => task.outcome?.seconds ?? "",
}).map(([name, text]) => ({ name, kind: "own", text }));

const CODE_DIGITS = 12;

/**
 * Returns the columns in the order in which they first occur. A taken name gets a prefix.
 * @param {Task[]} tasks
 * @param {(task: Task) => string} codeOf the version of a task's files; it gets a column if there are several
 * @returns {Column[]}
 */
export function columnsOf(tasks, codeOf) {
  const code = { name: "code", kind: "own", text: (task) => codeOf(task).slice(0, CODE_DIGITS) };
  const own = new Set(tasks.map(codeOf).filter(Boolean)).size > 1 ? [...OWN_COLUMNS, code] : OWN_COLUMNS;
  const taken = new Set(own.map(({ name }) => name));
  const group = (kind, cellsOf) => {
    const keys = new Set();
    for (const task of tasks) cellsOf(task)?.forEach((_, key) => keys.add(key));
    return [...keys].map((key) => {
      let name = JSON.parse(key).join(".");
      while (taken.has(name)) name = `${kind}.${name}`;
      taken.add(name);
      return { name, kind, text: (task) => cellsOf(task)?.get(key) ?? "" };
    });
  };
  return [own[0], ...group("input", (task) => task.inputs), ...own.slice(1), ...group("result", (task) => task.outcome?.results)];
}

const isEqual = (a, b) => a === b || numberIn(a) === numberIn(b);
const COMPARISONS = {
  "=": isEqual,
  "!=": (a, b) => !isEqual(a, b),
  "<": (a, b) => numberIn(a) < numberIn(b),
  "<=": (a, b) => numberIn(a) <= numberIn(b),
  ">": (a, b) => numberIn(a) > numberIn(b),
  ">=": (a, b) => numberIn(a) >= numberIn(b),
};

/**
 * Returns the tasks that match all words of a query.
 * @param {Task[]} tasks
 * @param {Column[]} columns
 * @param {string} query comparisons such as `loss<0.1`, or texts that any cell contains; double quotes keep spaces
 */
export function filtered(tasks, columns, query) {
  const words = query.replace(/\s*([<>!]?=|[<>])\s*/g, "$1").match(/("[^"]*"|[^\s"])+/g) ?? [];
  const tests = words.map((quoted) => {
    const word = quoted.replace(/"([^"]*)"/g, "$1");
    const [, name, operator, value] = /^(.+?)([<>!]?=|[<>])(.*)$/.exec(word) ?? [];
    const column = columns.find((other) => other.name === name);
    if (column) return (task) => !value || COMPARISONS[operator](column.text(task), value);
    return (task) => columns.some((other) => other.name !== "reused" && other.text(task).toLowerCase().includes(word.toLowerCase()));
  });
  return tasks.filter((task) => tests.every((test) => test(task)));
}

/** In both directions, numbers come first, then texts, then empty cells. @param {Task[]} tasks @param {Column} column @param {boolean} isDescending */
export function sorted(tasks, column, isDescending) {
  const keyed = tasks.map((task) => {
    const text = column.text(task);
    const number = numberIn(text);
    return { task, text, number, rank: !text ? 2 : Number.isNaN(number) ? 1 : 0 };
  });
  keyed.sort((a, b) => a.rank - b.rank || (isDescending ? -1 : 1) * (a.rank ? byName(a.text, b.text) : a.number - b.number));
  return keyed.map(({ task }) => task);
}

/** Quotes a cell, and puts `'` before a text that a spreadsheet would run as a formula. @param {string} text */
function csvCell(text) {
  const isFormula = /^(\p{White_Space}*[=+@-]|[\t\r])/u.test(text) && text !== "-Infinity" && Number.isNaN(numberIn(text));
  const safe = isFormula ? `'${text}` : text;
  return /[",\r\n]/.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe;
}

/** @param {Task[]} tasks @param {Column[]} columns @returns {string} */
export function csvOf(tasks, columns) {
  const rows = [columns.map(({ name }) => name), ...tasks.map((task) => columns.map(({ text }) => text(task)))];
  return rows.map((row) => `${row.map(csvCell).join(",")}\n`).join("");
}
