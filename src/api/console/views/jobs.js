// The view of all jobs. The address has the filters, so that people can share them.
import { html, useEffect, useState } from "../vendor/preact-htm.js";
import { JobActions } from "../actions.js";
import { ask, useData, useRepeated } from "../api.js";
import { commandOf } from "../flow/script.js";
import { NO_TOKEN, ago, counted, moment, nameOf, nodeNow, shortId, span } from "../format.js";
import { Badge, JobLink, Loaded, Panel, Progress, TaskBar, useTicks } from "../parts.js";
import { withNames } from "../reason.js";
import { afterRetries, isRetryable } from "../retries.js";
import { mayChangeJobOf } from "../viewer.js";

const PAGE = 100;
const STATES = ["pending", "running", "succeeded", "failed", "cancelled"];
const JOB_ID = /^[0-9a-f]{4,32}(\.\d+)?$/i;
const SEARCH_DELAY_MS = 300;

/** Returns the address of a list with some filters changed. An empty value removes a filter. */
export function addressWith(filters, changes, base = "#/jobs") {
  const next = new URLSearchParams(filters);
  next.delete("cursor");
  next.delete("page");
  for (const [name, value] of Object.entries(changes)) {
    if (value) next.set(name, value);
    else next.delete(name);
  }
  return `${base}${next.size ? `?${next}` : ""}`;
}

/** One row of the list: a job, an array with all its tasks, or one of these tasks. */
function JobRow({ job, names, isSelected, onSelect }) {
  const { id, title, state, node, progress, tasks } = job;
  const reason = withNames(job.reason, names);
  const facts = [nameOf(job), job.retry_of && !job.array && "retry", job.submitted_by && `by ${job.submitted_by}`, job.input?.slice(0, 120)];
  const end = job.ended_at ? Date.parse(job.ended_at) : nodeNow();
  return html`
    <tr data-row data-state=${state} data-flow=${job.flow} tabindex="-1" aria-selected=${onSelect ? isSelected : undefined}
      onClick=${(event) => event.target.closest("a, input, label") || (location.hash = `#/jobs/${id}`)}>
      ${onSelect && html`<td class="select">${mayChangeJobOf(job.submitted_by) && html`<input type="checkbox" checked=${isSelected} aria-label=${`Select ${title}`} onChange=${() => onSelect(id)} />`}</td>`}
      <td class="state"><${Badge} state=${state} /></td>
      <td class="title"><${JobLink} id=${id}>${title.slice(0, 120) || nameOf(job)}<//><code class="quiet" title=${job.input}>${facts.filter(Boolean).join(" · ")}</code></td>
      <td class="reason"><span title=${reason}>${reason}</span>${tasks ? html`<${TaskBar} tasks=${tasks} />` : html`<${Progress} progress=${progress} />`}</td>
      <td class="node">${node?.name}${node && job.nodes > 1 ? ` +${job.nodes - 1}` : ""}</td>
      <td class="time" title=${ago(job.submitted_at)}>${moment(job.submitted_at)}</td>
      <td class="time">${job.started_at ? span(end - Date.parse(job.started_at)) : ""}</td>
    </tr>`;
}

/** The heading above the listed steps of one flow. A flow file begins their names with its own. */
function FlowRow({ steps, columns }) {
  const [{ flow, title }] = steps;
  const prefix = title.slice(0, title.lastIndexOf("/") + 1);
  const name = steps.every((step) => step.title.startsWith(prefix)) ? prefix.slice(0, -1) : "";
  const states = [...Map.groupBy(steps, (step) => step.state)].map(([state, alike]) => `${alike.length} ${state}`);
  return html`<tr data-row class="flow-row" tabindex="-1" onClick=${(event) => event.target.closest("a") || (location.hash = `#/jobs/${flow}`)}>
    <td class="title" colspan=${columns}><${JobLink} id=${flow}>flow ${name}<//><code class="quiet">${shortId(flow)}</code>
      <span class="quiet"> · steps listed here: ${states.join(", ")}</span></td></tr>`;
}

/** The list as a table, in which the steps of a flow stand together. On a narrow screen each row is a card. */
export function JobRows({ jobs, selected, onSelect }) {
  const names = new Map(jobs.map((job) => [job.id, job.flow ? job.title : nameOf(job)]));
  const rows = [...Map.groupBy(jobs, (job) => job.flow ?? job.id)].flatMap(([id, group]) => [
    group[0].flow && html`<${FlowRow} key=${id} steps=${group} columns=${onSelect ? 7 : 6} />`,
    ...group.map((job) => html`<${JobRow} key=${job.id} job=${job} names=${names} isSelected=${selected?.has(job.id)} onSelect=${onSelect} />`),
  ]);
  return html`<table class="jobs">
    <thead><tr>${onSelect && html`<th><span class="only-read">selected</span></th>`}<th>state</th><th>job</th><th>reason</th><th>node</th><th>submitted</th><th>ran for</th></tr></thead>
    <tbody>${rows.filter(Boolean)}</tbody>
  </table>`;
}

/** A box whose text becomes a parameter of the address after a pause. It also follows the address, and is never replaced. */
export function SearchBox({ value, onChange, ...attributes }) {
  const [typed, setTyped] = useState(null);
  useEffect(() => {
    if (typed === null || typed === value) return setTyped((now) => (now === typed ? null : now));
    const timer = setTimeout(() => onChange(typed), SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [typed, value]);
  return html`<input type="search" value=${typed ?? value} ...${attributes} onInput=${(event) => setTyped(event.target.value)} />`;
}

/** Enter opens the job if the text is its id. */
function Search({ filters }) {
  const open = async (event) => {
    event.preventDefault();
    const job = await jobWithId(event.target.querySelector("input").value.trim());
    if (job) location.hash = `#/jobs/${job.id}`;
  };
  return html`<form role="search" onSubmit=${open}>
    <${SearchBox} value=${filters.get("search") ?? filters.get("name") ?? ""} placeholder="name, command or id" aria-label="Search by name, command or id; * stands for any text"
      onChange=${(search) => location.replace(addressWith(filters, { search, name: null }))} /></form>`;
}

export function StateChoice({ filters, base }) {
  const state = filters.get("state");
  return html`<span class="choice" role="group" aria-label="State">
    <a href=${addressWith(filters, { state: null }, base)} aria-current=${!state}>all</a>
    ${STATES.map((name) => html`<a key=${name} href=${addressWith(filters, { state: name }, base)} aria-current=${name === state}>${name}</a>`)}</span>`;
}

const Pages = ({ filters, next, base, first, more }) => html`<p class="pages">
  ${filters.has("cursor") && html`<a href=${addressWith(filters, {}, base)}>${first}</a>`}
  ${next && html`<a href=${addressWith(filters, { cursor: next }, base)}>${more}</a>`}</p>`;

const addressOf = (filters, more = {}) => {
  const query = new URLSearchParams({ fields: "short", limit: String(PAGE), ...more });
  filters.forEach((value, name) => query.set(name, value.trim()));
  return `/v1/jobs?${query}`;
};

/** The tasks of an array or the recent runs of a schedule, in the order of their numbers. */
export function Tasks({ array, title, filters }) {
  const base = `#/jobs/${array}`;
  const list = useRepeated(() => readJobs(filters, { array }), 10_000, `${array}?${filters}`);
  return html`<${Panel} title=${title} aside=${html`<${StateChoice} filters=${filters} base=${base} />`}>
    <${Loaded} from=${list}>${({ jobs, next }) => html`
      ${jobs.length ? html`<${JobRows} jobs=${jobs} />` : html`<p class="quiet">No task is in this state. Tasks are created shortly before they run.</p>`}
      <${Pages} filters=${filters} next=${next} base=${base} first="first tasks" more="next tasks" />`}<//><//>`;
}

const userOf = (job) => job.submitted_by ?? NO_TOKEN;

/** Also finds tasks and flows, which the list leaves out. @param {string} text */
async function jobWithId(text) {
  const job = JOB_ID.test(text) ? await ask(`/v1/jobs/${text}`).catch(() => null) : null;
  return job && { ...job, title: job.name ?? commandOf(job.spec).join(" "), submitted_by: job.spec.submitted_by };
}

/** Reads a page of the list, as it is after the retries. @param {URLSearchParams} filters @param {object} [more] */
export async function readJobs(filters, more = {}) {
  let page = await ask(addressOf(filters, more));
  // A search among many jobs can take several requests until its first match.
  while (!page.jobs.length && page.next_cursor) page = await ask(addressOf(new URLSearchParams([...filters, ["cursor", page.next_cursor]]), more));
  const { jobs, next_cursor: next, missing, absent = [] } = page;
  const search = filters.get("search")?.trim().toLowerCase() ?? "";
  const named = filters.size === 1 && !jobs.some(({ id }) => id.startsWith(search)) && await jobWithId(search);
  const all = await afterRetries(named ? [named, ...jobs] : jobs);
  const shown = all.filter(({ state }) => state === (filters.get("state") ?? state));
  return { jobs: shown, retried: all.length - shown.length, next, missing: [...new Set([...missing, ...absent.map(({ name }) => name)])] };
}

/** Takes any name, and suggests the users of the listed jobs. */
function UserChoice({ filters, jobs }) {
  return html`<${SearchBox} list="users" size="14" value=${filters.get("user") ?? ""} placeholder="by any user" aria-label="User"
      onChange=${(user) => location.replace(addressWith(filters, { user }))} />
    <datalist id="users">${[...new Set(jobs.map(userOf))].sort().map((name) => html`<option key=${name} value=${name} />`)}</datalist>`;
}

function Filters({ filters, jobs }) {
  const nodes = useData("/v1/nodes");
  const node = filters.get("node") ?? "";
  const names = [...new Set([...(nodes.data?.nodes ?? []).map((member) => member.name), ...(node ? [node] : [])])];
  return html`<div class="filters">
    <${Search} filters=${filters} />
    <${StateChoice} filters=${filters} />
    <select aria-label="Node" value=${node} onChange=${(event) => { location.hash = addressWith(filters, { node: event.target.value }); }}>
      <option value="">on any node</option>${names.map((name) => html`<option key=${name} value=${name} selected=${name === node}>on ${name}</option>`)}</select>
    <${UserChoice} filters=${filters} jobs=${jobs} />
  </div>`;
}

/** The buttons for the selected jobs. */
const Selection = ({ chosen, onDone }) => html`<div class="selection" role="status">
  <span>${counted(chosen.length, "job")} selected</span>
  <${JobActions} jobs=${chosen.map((job) => job.own ?? job)} retryable=${chosen.filter(isRetryable)} onDone=${onDone} />
  <button type="button" class="link" onClick=${onDone}>select none</button></div>`;

/** Links to the running arrays that have tasks in this state. The list shows an array only under its own state. */
function ArraysWithTasks({ state }) {
  const { data } = useData(`/v1/jobs?fields=short&limit=${PAGE}&state=running`);
  return (data?.jobs ?? []).filter((job) => job.tasks?.[state] > 0).map((job) => html`<p class="notice" key=${job.id}>
    <a href=${`#/jobs/${job.id}?state=${state}`}>${counted(job.tasks[state], `${state} task`)}</a> of ${job.title.slice(0, 120)}, which still runs</p>`);
}

export function Jobs({ filters }) {
  const address = String(filters);
  const list = useRepeated(() => readJobs(filters), 10_000, address);
  const state = filters.get("state");
  const [selected, setSelected] = useState(new Set());
  useTicks(5_000);
  useEffect(() => setSelected(new Set()), [address]);
  const select = (id) => setSelected((old) => {
    const next = new Set(old);
    if (!next.delete(id)) next.add(id);
    return next;
  });
  return html`
    <h1>Jobs</h1>
    <${Filters} filters=${filters} jobs=${list.data?.jobs ?? []} />
    ${filters.size === 1 && STATES.includes(state) && state !== "running" && html`<${ArraysWithTasks} state=${state} />`}
    <${Loaded} from=${list}>${({ jobs, retried, next, missing }) => html`
      ${missing.length > 0 && html`<p class="notice">Some jobs may be missing: ${missing.join(", ")} did not answer.</p>`}
      ${selected.size > 0 && html`<${Selection} chosen=${jobs.filter(({ id }) => selected.has(id))} onDone=${() => setSelected(new Set())} />`}
      ${jobs.length ? html`<section class="panel"><${JobRows} jobs=${jobs} selected=${selected} onSelect=${select} /></section>`
        : html`<p class="quiet">No job ${next && "on this page "}matches. <a href="#/jobs">Show all jobs</a></p>`}
      ${retried > 0 && html`<p class="quiet">The list leaves out ${counted(retried, "job")} whose state a retry has changed.</p>`}
      <${Pages} filters=${filters} next=${next} first="newest jobs" more="older jobs" />`}
    <//>`;
}
