// Turns the input and the result of a task into cells, by the rules of `src/cli/jobs/results/sheet.rs`.
//
// Fields keep their order and numbers keep their digits. `JSON.parse` keeps neither, so it only checks the text.

/** @typedef {Map<string, string>} Cells The key is the path of a field, as a JSON array. */

/** Deeper objects stay JSON in their cells. */
const MAX_DEPTH = 8;
const SHOWN_DIGITS = 6;
/** A number with fewer than seven decimals may be a version, a coordinate or an id, such as 2301.12345. */
const LONG_FRACTION = /^[+-]?\d*\.\d{7,}(e[+-]?\d+)?$/i;
const STRING_OR_PUNCTUATION = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]/g;
const STRING_OR_NON_FINITE = /"[^"\\]*(?:\\[^][^"\\]*)*"?|NaN|-?Infinity/g;

/** @param {string} text */
function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Returns valid JSON or null. Python writes `NaN` and `Infinity` without quotes, and they become text. @param {string} text */
export function readJson(text) {
  const quoted = text.replace(/^\ufeff+/, "").replace(STRING_OR_NON_FINITE, (token) => (token.startsWith('"') ? token : JSON.stringify(token)));
  return isJson(quoted) ? quoted.trim() : null;
}

/** Returns the names of an object's fields, each with its JSON. @param {string} json @returns {[string, string][]} */
function fieldsOf(json) {
  const fields = [];
  let [depth, start, name] = [0, 1, null];
  for (const { 0: token, index } of json.matchAll(STRING_OR_PUNCTUATION)) {
    if (depth === 1 && ":,}".includes(token)) {
      const text = json.slice(start, index).trim();
      if (token === ":") name = JSON.parse(text);
      else if (text) fields.push([name, text]);
      start = index + 1;
    }
    if ("{[".includes(token)) depth += 1;
    if ("}]".includes(token)) depth -= 1;
  }
  return fields;
}

/** @param {string} name the column for a value that is no object @param {string} json @returns {Cells} */
function cellsOf(name, json) {
  const cells = new Map();
  const put = (path, value) => {
    const fields = value.startsWith("{") && path.length < MAX_DEPTH ? fieldsOf(value) : [];
    for (const [inner, text] of fields) put([...path, inner], text);
    if (fields.length || !path.length) return;
    const text = value.startsWith('"') ? JSON.parse(value) : value.split("\n").map((line) => line.trim()).join("");
    cells.set(JSON.stringify(path), value === "null" ? "" : text);
  };
  put(json.startsWith("{") ? [] : [name], json);
  return cells;
}

/** @param {string} [line] absent if the array has only numbers @returns {Cells} */
export function inputCells(line) {
  if (line === undefined) return new Map();
  return cellsOf("input", line.trimStart().startsWith("{") && isJson(line) ? line.trim() : JSON.stringify(line));
}

/** @param {string} text @returns {Cells} */
export const resultCells = (text) => cellsOf("result", readJson(text) ?? JSON.stringify(text.trimEnd()));

/** Returns the finite number in a cell, also with a decimal comma, or else NaN. @param {string} text */
export function numberIn(text) {
  const number = /^[+-]?(\d+([.,]\d*)?|[.,]\d+)(e[+-]?\d+)?$/i.test(text) ? Number(text.replace(",", ".")) : NaN;
  return Number.isFinite(number) ? number : NaN;
}

/** Rounds a long fraction for display, and returns any other cell unchanged. @param {string} text @returns {string} */
export function rounded(text) {
  const number = numberIn(text);
  // A number beyond the range of a double, such as a tiny p-value, is read as NaN or 0.
  if (!LONG_FRACTION.test(text) || Number.isNaN(number) || number === 0) return text;
  const short = number.toPrecision(SHOWN_DIGITS);
  // 0.30000000000000004 becomes 0.3. But 0.99999998 becomes 1.00000, whose zeros show that it was rounded.
  const lostOnlyNoise = Number(short) === Number(number.toPrecision(15));
  return lostOnlyNoise ? String(Number(short)) : short;
}
