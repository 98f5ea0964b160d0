// The view of a sweep: an array or a group of arrays, with its retries merged. The address has the user's choices.
import { html, useEffect, useMemo, useState } from "../vendor/preact-htm.js";
import { JobActions } from "../actions.js";
import { refresh } from "../api.js";
import { asTyped, count, counted, shortId } from "../format.js";
import { hasEnded } from "../lists.js";
import { Panel, Problem, StateLine, TaskBar } from "../parts.js";
import { reasonOfTasks } from "../retries.js";
import { lacksOutcome, useSweep } from "../sweep/loading.js";
import { NO_RESULT } from "../sweep/outcome.js";
import { Plot } from "../sweep/plot.js";
import { columnsOf, csvOf, filtered, sorted } from "../sweep/sheet.js";
import { Table } from "../sweep/table.js";
import { mayChangeJobOf } from "../viewer.js";
import { addressWith, SearchBox, StateChoice } from "./jobs.js";

/** @typedef {import("../sweep/array.js").Task} Task */
/** @typedef {{ sweep: import("../sweep/sweep.js").Sweep, tasks: Task[] }} Merged */
/** @typedef {import("../lists.js").Job} Job */

const MAX_LISTED_NUMBERS = 10;

/** Returns whether the job is an array with a job for each task. Only such tasks have results. @param {Job} job */
export const isSweep = ({ spec }) => Boolean(spec.array) && !spec.schedule && (spec.array.tasks_per_job ?? 1) === 1;

/** Cancels all that still runs, or retries the arrays that have rows without a success. @param {Merged} props */
function Actions({ sweep, tasks }) {
  const unsuccessful = tasks.filter(({ state }) => state !== "succeeded");
  const arrays = [...sweep.arrays.values()].filter((array) => unsuccessful.some(({ number }) => array.tasks.has(number)));
  return html`<${JobActions} noun="this sweep" jobs=${sweep.jobs} retryable=${sweep.jobs.every(hasEnded) ? arrays.map(({ job }) => job) : []} />`;
}

/** Returns the state, the reason and the counts that one array with these tasks would have. @param {Merged} merged */
function summaryOf({ sweep, tasks }) {
  const counts = { running: 0, pending: 0, failed: 0, cancelled: 0, succeeded: 0 };
  for (const { state } of tasks) counts[state] += 1;
  const reason = reasonOfTasks(counts, tasks.filter(({ source }) => sweep.retries.has(source)).length);
  return { state: Object.keys(counts).find((state) => counts[state]), reason, tasks: counts };
}

/** The state of the whole sweep, and the arrays that it consists of. @param {Merged & { job: Job }} props */
function Summary({ job, sweep, tasks }) {
  if (!sweep.isMerged || !tasks.length || tasks.some(({ state }) => !state)) return html`<p class="reason quiet">Reading the tasks and their retries…</p>`;
  const { state, reason, tasks: counts } = sweep.jobs.length === 1 ? job : summaryOf({ sweep, tasks });
  const readAll = () => {
    sweep.maxTasks = Infinity;
    refresh();
  };
  return html`
    <${StateLine} state=${state} reason=${asTyped(reason)} />
    ${counts && html`<${TaskBar} tasks=${counts} />`}
    ${sweep.first.group && html`<p class="lead">This page shows the group <code>${sweep.first.group}</code> as one sweep. It has ${counted(sweep.arrays.size + sweep.omittedArrays, "array")}.</p>`}
    ${sweep.omittedArrays > 0 && html`<p class="notice">To save memory, the page leaves out ${counted(sweep.omittedArrays, "array")}. <button type="button" class="link" onClick=${readAll}>Read all</button></p>`}
    ${sweep.first.retry_of && html`<p class="notice">This array retries some tasks of <code>${shortId(sweep.first.retry_of)}</code>, whose other tasks have expired.</p>`}`;
}

/** Says which tasks have succeeded and lack their results. @param {{ tasks: Task[] }} props */
function Gaps({ tasks }) {
  const gaps = Map.groupBy(tasks.filter(({ state }) => state === "succeeded"), (task) => (task.job ? task.outcome?.gap : "that have expired"));
  gaps.delete(undefined);
  // Many arrays are not meant to have results.
  if (!tasks.some((task) => task.outcome?.results)) gaps.delete(NO_RESULT);
  return [...gaps].map(([gap, lacking]) => html`<p class="notice" key=${gap}>
    Tasks ${gap}: ${lacking.slice(0, MAX_LISTED_NUMBERS).map(({ number }) => number).join(", ")}
    ${lacking.length > MAX_LISTED_NUMBERS && ` and ${count(lacking.length - MAX_LISTED_NUMBERS)} more`}</p>`);
}

/** @param {string} name @param {string} csv */
function save(name, csv) {
  const href = URL.createObjectURL(new Blob([csv], { type: "text/csv" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @param {{ job: Job, title: string, filters: URLSearchParams, children: any }} props `children` follow the state. */
export function SweepView({ job, title, filters, children }) {
  const { sweep, tasks, error, prefer } = useSweep(job);
  sweep.note(job);
  // The address may have only the first digits of the id. Another id would open the page anew.
  const base = location.hash.startsWith("#/jobs/") ? location.hash.split("?")[0] : `#/jobs/${job.id}`;
  const change = (changes) => location.replace(addressWith(filters, changes, base));
  const columns = useMemo(() => columnsOf(tasks, (task) => sweep.codeOf(task)), [tasks]);
  const rows = useMemo(() => {
    const state = filters.get("state");
    const matching = filtered(tasks.filter((task) => !state || task.state === state), columns, filters.get("where") ?? "");
    const column = columns.find(({ name }) => name === filters.get("sort"));
    return column ? sorted(matching, column, filters.has("descending")) : matching;
  }, [tasks, filters]);
  const unread = tasks.filter((task) => !task.state || lacksOutcome(task)).length;
  const isWhole = sweep.isMerged && sweep.omittedArrays === 0;
  const [wantsCsv, setWantsCsv] = useState(false);
  useEffect(() => {
    if (!wantsCsv || !isWhole || !tasks.length || unread > 0) return;
    save(`results-${sweep.first.group ?? shortId(sweep.first.id)}.csv`, csvOf(tasks, columns));
    setWantsCsv(false);
  }, [wantsCsv, tasks]);
  const tools = html`
    <span class="quiet" data-unread=${unread}>${rows.length < tasks.length && `${count(rows.length)} of `}${counted(tasks.length, "task")}${unread > 0 && `, still reading ${count(unread)}`}</span>
    <${SearchBox} value=${filters.get("where") ?? ""} placeholder=${"text, or column<0.1"} aria-label="Filter the tasks" onChange=${(where) => change({ where })} />
    <${StateChoice} filters=${filters} base=${base} />
    <button type="button" id="save" disabled=${!isWhole || wantsCsv} onClick=${() => setWantsCsv(true)}>${wantsCsv ? "Reading…" : "Save all as CSV"}</button>`;
  // This Preact can misplace siblings when a component changes its number of elements, so these have their own parents.
  return html`<div>
    <div class="title"><h1>${title}</h1>${isWhole && mayChangeJobOf(job.spec.submitted_by) && html`<${Actions} sweep=${sweep} tasks=${tasks} />`}</div>
    <div><${Summary} job=${job} sweep=${sweep} tasks=${tasks} /></div>
    <div><${Problem} error=${error} />${children}</div>
    <div><${Plot} tasks=${tasks} rows=${rows} columns=${columns} filters=${filters} change=${change} /></div>
    <${Panel} title="Tasks" aside=${tools}>
      <${Gaps} tasks=${tasks} />
      ${columns.some(({ name, kind }) => name === "code" && kind === "own") && html`<p class="notice">The rows ran different versions of the files.
        ${" "}<code>flockwork fetch CODE --inputs --to DIR</code> returns one to its submitter.</p>`}
      <${Table} rows=${rows} columns=${columns} filters=${filters} change=${change} isRetry=${({ source }) => sweep.retries.has(source)} onShow=${prefer} />
      ${rows.length === 0 && sweep.isMerged && html`<p class="quiet">No task matches.</p>`}
    <//></div>`;
}
