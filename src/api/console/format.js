// Formats times, sizes and numbers for people. All functions are pure, except for the clock of the node.

// How far the clock of the node is ahead of the clock of this browser, in milliseconds.
let clockOffset = 0;

/** Notes the time of the node, from an answer that has just arrived. @param {string} time */
export function noteNodeTime(time) {
  clockOffset = Date.parse(time) - Date.now();
}

/** Returns the present time of the node, in milliseconds since 1970. */
export const nodeNow = () => Date.now() + clockOffset;

/** Stands for the user of a job that was submitted without a token. */
export const NO_TOKEN = "(no token)";

const pad = (number) => String(number).padStart(2, "0");

/** Returns the time of day, as 16:29:02, for an axis. Texts use `moment`. @param {string | number | null} time */
export function clock(time) {
  if (time === null || time === undefined) return "";
  const date = new Date(time);
  return `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

/** Returns the time of day, with the date if it is not today. @param {string | number | null} time */
export function moment(time) {
  if (time === null || time === undefined) return "";
  const date = new Date(time);
  const isToday = date.toDateString() === new Date(nodeNow()).toDateString();
  return isToday ? clock(time) : `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${clock(time)}`;
}

const UTC_TIME = /\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z\b/g;

/** Writes the times in a sentence of the node as `moment` does. @param {string} text @returns {string} */
export const withMoments = (text) => text.replace(UTC_TIME, (time) => (Number.isNaN(Date.parse(time)) ? time : moment(time)));

/** Returns a duration with one or two units: 0.4 s, 12 s, 3 min 5 s, 2 h 10 min. @param {number} ms */
export function span(ms) {
  const seconds = Math.max(ms, 0) / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 60) return `${Math.round(seconds)} s`;
  const parts = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const first = parts.findIndex(([length]) => seconds >= length);
  const [[long, longName], [short, shortName]] = [parts[first], parts[first + 1]];
  const rest = Math.floor((seconds % long) / short);
  return `${Math.floor(seconds / long)} ${longName}${rest ? ` ${rest} ${shortName}` : ""}`;
}

/** Returns how long ago a time was. @param {string} time */
export const ago = (time) => `${span(nodeNow() - Date.parse(time))} ago`;

/** Returns a number of bytes with a binary unit. @param {number} bytes */
export function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  return `${+(bytes / 1024 ** power).toPrecision(3)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Reads a size such as 512MiB. @param {string} text */
export function bytes(text) {
  const [, number, unit] = /^([\d.]+)\s*([KMGT]?)i?B?$/.exec(text) ?? [null, "0", ""];
  return Number(number) * 1024 ** " KMGT".indexOf(unit || " ");
}

/** Returns a number with a comma after each group of three digits. @param {number} number */
export const count = (number) => number.toLocaleString("en");

/** Returns a number with its noun. @param {number} number @param {string} one @param {string} many */
export const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

/** Returns the first digits of an id, which are enough for all commands. @param {string} id */
export const shortId = (id) => id.slice(0, 8);

/** Returns a short name for a job that all commands accept. A task has the id of its array and its number. */
export const nameOf = ({ id, array, number }) => (array ? `${shortId(array)}.${number}` : shortId(id));

/** Writes the placeholders for columns as the user typed them: `{lr}`. @param {string} text */
export const asTyped = (text) => text.replaceAll("{#column:", "{");

/** Compares names so that node-2 comes before node-10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Puts a word into single quotes if a shell would change it. @param {string} word */
export const shellWord = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
