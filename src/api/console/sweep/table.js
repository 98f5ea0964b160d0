// `Table` shows one page of the tasks of a sweep. A click on a heading sorts, and a click on a row opens the task.
import { html } from "../vendor/preact-htm.js";
import { count, counted } from "../format.js";
import { Badge, JobLink, Progress } from "../parts.js";
import { rounded } from "./cells.js";

/** @typedef {import("./array.js").Task} Task */
/** @typedef {import("./sheet.js").Column} Column */

const PAGE = 50;
const MAX_COLUMNS = 100;
const MAX_CELL_CHARACTERS = 200;

/** @param {{ task: Task, columns: Column[], isRetry: boolean }} props */
function Row({ task, columns, isRetry }) {
  const { job, state, outcome } = task;
  const cell = ({ name, kind, text }) => {
    if (name === "task" && job) return html`<td><${JobLink} id=${job.id}>${task.number}<//></td>`;
    if (name === "state") return html`<td>${state ? html`<${Badge} state=${state} />` : "…"}</td>`;
    const exact = text(task).slice(0, MAX_CELL_CHARACTERS);
    const shown = rounded(text(task)).slice(0, MAX_CELL_CHARACTERS);
    return html`<td data-kind=${kind} title=${shown !== exact || exact.length > 20 ? exact : ""}>${shown}</td>`;
  };
  const notes = [isRetry && "retried", job?.reused_from && "reused", state === "running" && job.node && `on ${job.node.name}`, state !== "succeeded" && outcome?.reason];
  const note = notes.filter(Boolean).join(", ");
  const open = (event) => {
    if (job && !event.target.closest("a") && getSelection().isCollapsed) location.hash = `#/jobs/${job.id}`;
  };
  return html`<tr data-row data-state=${state} tabindex="-1" onClick=${open}>${columns.map(cell)}
    <td class="note" title=${note}>${note} ${state === "running" && html`<${Progress} progress=${job.progress} />`}</td></tr>`;
}

/**
 * @param {object} props
 * @param {Task[]} props.rows the filtered and sorted tasks
 * @param {Column[]} props.columns
 * @param {URLSearchParams} props.filters
 * @param {(changes: Record<string, string | number | null>) => void} props.change
 * @param {(task: Task) => boolean} props.isRetry
 * @param {(visible: Task[]) => void} props.onShow
 */
export function Table({ rows, columns, filters, change, isRetry, onShow }) {
  const pages = Math.ceil(rows.length / PAGE);
  const page = Math.max(Math.min(Number.parseInt(filters.get("page")) || 1, pages), 1);
  const visible = rows.slice((page - 1) * PAGE, page * PAGE);
  onShow(visible);
  // The results stand beside the inputs, so that a narrow screen shows both.
  const values = columns.filter(({ kind }) => kind !== "own");
  const shown = [columns[0], ...values.slice(0, MAX_COLUMNS), ...columns.filter(({ name, kind }) => kind === "own" && name !== "task" && name !== "reused")];
  const heading = ({ name, kind }) => {
    const order = name !== (filters.get("sort") ?? "task") ? "none" : filters.has("descending") ? "descending" : "ascending";
    return html`<th key=${name} data-kind=${kind} aria-sort=${order}>
      <button type="button" name=${name} onClick=${() => change({ sort: name, descending: order === "ascending" ? "true" : null })}>${name.slice(0, 60)}</button></th>`;
  };
  return html`
    <div class="sheet" tabindex="0" role="region" aria-label="Inputs and results"><table>
      <thead><tr>${shown.map(heading)}<th><span class="only-read">note</span></th></tr></thead>
      <tbody>${visible.map((task) => html`<${Row} key=${task.number} task=${task} columns=${shown} isRetry=${isRetry(task)} />`)}</tbody>
    </table></div>
    ${values.length > MAX_COLUMNS && html`<p class="quiet">The CSV file has ${counted(values.length - MAX_COLUMNS, "more column")}.</p>`}
    ${pages > 1 && html`<p class="pages">
      <button type="button" disabled=${page === 1} onClick=${() => change({ page: page - 1 })}>previous</button>
      <span>page ${count(page)} of ${count(pages)}</span>
      <button type="button" disabled=${page === pages} onClick=${() => change({ page: page + 1 })}>next</button></p>`}`;
}
