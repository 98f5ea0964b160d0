// `Plot` shows one result of a sweep against one input, and lets the user choose the columns.
import { html, useMemo } from "../vendor/preact-htm.js";
import { counted } from "../format.js";
import { Panel } from "../parts.js";
import { numberIn, rounded } from "./cells.js";
import { coloursOf, scaleOf } from "./scales.js";
import { Scatter } from "./scatter.js";

/** @typedef {import("./array.js").Task} Task */
/** @typedef {import("./sheet.js").Column} Column */

/** The choice without colours. All tasks have a number, so the name of that column is free for it. */
const UNCOLOURED = { name: "task", label: "nothing", text: () => "" };

/** Returns the columns that each role can have, the default first. @param {Task[]} tasks @param {Column[]} columns */
function choicesOf(tasks, columns) {
  const own = (name) => columns.find((column) => column.name === name);
  const hasNumber = ({ text }) => tasks.some((task) => !Number.isNaN(numberIn(text(task))));
  const inputs = columns.filter(({ kind, text }) => kind === "input" && tasks.some((task) => text(task) !== text(tasks[0])));
  const results = columns.filter((column) => column.kind === "result" && hasNumber(column));
  // Many programs repeat their inputs in the result.
  const isEcho = ({ name }) => name.startsWith("result.");
  const y = [...results.filter((column) => !isEcho(column)), ...results.filter(isEcho), own("seconds")];
  return {
    hasResults: results.length > 0, y,
    x: [...new Set([...inputs.filter(hasNumber), ...inputs, own("task"), ...y])],
    colour: [...inputs, UNCOLOURED, own("state")],
  };
}

/**
 * @param {object} props
 * @param {Task[]} props.tasks all tasks, so that a filter changes neither choices nor colours
 * @param {Task[]} props.rows the filtered and sorted tasks
 * @param {Column[]} props.columns
 * @param {URLSearchParams} props.filters
 * @param {(changes: Record<string, string | null>) => void} props.change
 */
export function Plot({ tasks, rows, columns, filters, change }) {
  const choices = useMemo(() => choicesOf(tasks, columns), [columns]);
  const chosen = (role, taken) => choices[role].find(({ name }) => name === filters.get(role)) ?? choices[role].find((column) => column !== taken);
  const [x, y] = [chosen("x"), chosen("y")];
  const colour = chosen("colour", x);
  const { points, xScale, yScale, colourOf, legend } = useMemo(() => {
    const measured = rows.filter((task) => !Number.isNaN(numberIn(y.text(task))));
    const scales = { xScale: scaleOf(rows.map(x.text), filters.get("xscale")), yScale: scaleOf(measured.map(y.text), filters.get("yscale")) };
    const colours = coloursOf(tasks.map(colour.text));
    const all = measured.map((task) =>
      ({ task, x: scales.xScale.position(x.text(task)), y: scales.yScale.position(y.text(task)), colour: colours.colourOf(colour.text(task)) }));
    return { ...scales, ...colours, points: all.filter((point) => !Number.isNaN(point.x)) };
  }, [rows, filters]);
  if (!choices.hasResults) return null;

  const choice = (role, title, column, scale) => html`<span class="axis">
    <label>${title} <select name=${role} onChange=${(event) => change({ [role]: event.target.value, [`${role}scale`]: null })}>
      ${choices[role].map(({ name, label = name }) => html`<option key=${name} value=${name} selected=${name === column.name}>${label.slice(0, 60)}</option>`)}</select></label>
    ${scale?.allowsLog && html`<label><input type="checkbox" name=${`${role}scale`} checked=${scale.isLog} aria-label=${`Logarithmic axis for ${column.name}`}
      onChange=${() => change({ [`${role}scale`]: scale.isLog ? "linear" : "log" })} /> log</label>`}</span>`;
  const described = [...new Set([columns[0], y, x, colour])].filter((column) => column !== UNCOLOURED);
  const describe = (task) => described.map(({ name, text }) => `${name} ${text(task)}`.slice(0, 60)).join("\n");
  const marked = filters.has("sort") ? points.find(({ task }) => task === rows[0])?.task : undefined;
  return html`<${Panel} title="Plot" aside=${[choice("y", "show", y, yScale), choice("x", "against", x, xScale), choice("colour", "colour by", colour)]}>
    ${points.length ? html`<${Scatter} points=${points} xScale=${xScale} yScale=${yScale} marked=${marked} describe=${describe}
      label=${`${y.name} against ${x.name}, ${counted(points.length, "task")}`} />` : html`<div class="scatter">No matching task has these values.</div>`}
    <p class="legend">
      ${legend.length > 0 && html`<b>${colour.name.slice(0, 30)}</b>`}
      ${legend.map((text) => html`<span title=${text.slice(0, 200)}><span class="swatch" style=${{ background: colourOf(text) }}></span> ${rounded(text).slice(0, 30)}</span>`)}
      ${marked && html`<span>◯ first row of the table</span>`}
      ${points.length < rows.length && html`<span>${counted(rows.length - points.length, "task")} without a point</span>`}
    </p><//>`;
}
