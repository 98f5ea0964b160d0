// Maps the cells of a column to positions and colours, for the plot of a sweep. All functions are pure.
import { byName } from "../format.js";
import { numberIn } from "./cells.js";

/**
 * @typedef {object} Scale
 * @property {(text: string) => number} position NaN for a cell that has no place on the axis
 * @property {(position: number) => string} label
 * @property {boolean} isNumeric
 * @property {boolean} allowsLog
 * @property {boolean} isLog
 * @property {string[]} values the different cells that have a position, in ascending order
 */

/** Based on the palette of Okabe and Ito, whose colours also differ for colour-blind users. */
const PALETTE = ["#2a7fc1", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#8d8a3a", "#8b62c9"];
const NO_COLOUR = "#8a8f98";

/** @param {number} number @param {number} digits */
function shortNumber(number, digits) {
  const rounded = Number(number.toPrecision(digits));
  return rounded !== 0 && (Math.abs(rounded) < 1e-4 || Math.abs(rounded) >= 1e6) ? rounded.toExponential() : String(rounded);
}

/**
 * Returns a numeric scale if most cells are numbers. Otherwise each text gets a place of its own.
 * @param {string[]} texts
 * @param {string | null} [wish] `log` or `linear`. By default, a scale is logarithmic if that moves the median towards the middle.
 * @returns {Scale}
 */
export function scaleOf(texts, wish = null) {
  const different = [...new Set(texts)].filter(Boolean);
  const numbers = different.map((text) => [numberIn(text), text]).filter(([number]) => !Number.isNaN(number)).sort((a, b) => a[0] - b[0]);
  if (!numbers.length || numbers.length < different.length / 2) {
    const places = new Map(different.sort(byName).map((text, at) => [text, at]));
    const label = (at) => (different[at]?.length > 12 ? `…${different[at].slice(-11)}` : different[at] ?? "");
    return { position: (text) => places.get(text) ?? NaN, label, isNumeric: false, allowsLog: false, isLog: false, values: different };
  }
  const [[min], [median], [max]] = [numbers[0], numbers[numbers.length >> 1], numbers.at(-1)];
  const offCentre = (place) => Math.abs((place(median) - place(min)) / (place(max) - place(min)) - 0.5);
  const fitsLog = max / min >= 10 && offCentre(Math.log) < offCentre(Number);
  const isLog = min > 0 && (wish ? wish === "log" : fitsLog);
  return {
    position: isLog ? (text) => Math.log10(numberIn(text)) : numberIn,
    label: (position) => (isLog ? shortNumber(10 ** position, 4) : shortNumber(position, 10)),
    isNumeric: true, allowsLog: min > 0, isLog, values: numbers.map(([, text]) => text),
  };
}

/**
 * Gives a few values a colour each, and many values a gradient. The legend then has five of them.
 * @param {string[]} texts
 * @returns {{ colourOf: (text: string) => string, legend: string[] }}
 */
export function coloursOf(texts) {
  const different = [...new Set(texts)].filter(Boolean);
  if (!different.length) return { colourOf: () => PALETTE[0], legend: [] };
  if (different.length <= PALETTE.length) {
    different.sort((a, b) => numberIn(a) - numberIn(b) || byName(a, b));
    return { colourOf: (text) => PALETTE[different.indexOf(text)] ?? NO_COLOUR, legend: different };
  }
  const { values } = scaleOf(different);
  const shade = (part) => `oklch(${(0.5 + 0.3 * part).toFixed(2)} 0.15 ${Math.round(300 - 210 * part)})`;
  const colours = new Map(values.map((text, at) => [text, shade(at / (values.length - 1))]));
  return { colourOf: (text) => colours.get(text) ?? NO_COLOUR, legend: [0, 1, 2, 3, 4].map((at) => values[Math.round((at * (values.length - 1)) / 4)]) };
}
