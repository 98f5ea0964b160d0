// Shows the copies of a job: the vector clock of each, and whether it is equal, behind or concurrent. Its last merges follow.
import { html } from "./vendor/preact-htm.js";
import { ask, useRepeated } from "./api.js";
import { moment } from "./format.js";
import { Badge, Loaded, Panel } from "./parts.js";

/**
 * @param {{ clock_by_name: Record<string, number> | null, record: { final: boolean } | null, error: { message: string } | null }} copy
 * @returns {string}
 */
function clockText({ clock_by_name: clock, record, error }) {
  if (record?.final) return "sealed: a final record needs none";
  return error?.message ?? Object.entries(clock ?? {}).map(([name, counter]) => `${name}:${counter}`).join(" ");
}

/** Gives the copies that look the same one row. @param {object[]} replicas @returns {object[][]} */
function rowsOf(replicas) {
  const copies = replicas.filter((copy) => copy.relation).sort((a, b) => a.name.localeCompare(b.name));
  return [...Map.groupBy(copies, (copy) => JSON.stringify([copy.relation, copy.record?.state, clockText(copy)])).values()];
}

/** The states appear only if the copies differ, because the page begins with the state of the job. @param {{ rows: object[][] }} properties */
const Table = ({ rows }) => html`
  <table><thead><tr><th>nodes</th><th>copy</th>${rows.length > 1 && html`<th>state</th>`}<th>vector clock</th></tr></thead>
    <tbody>${rows.map(([copy, ...alike]) => html`
      <tr key=${copy.node}><td>${[copy, ...alike].map(({ name }) => name).join(", ")}</td><td><${Badge} state=${copy.relation} /></td>
        ${rows.length > 1 && html`<td>${copy.record?.state}</td>`}<td>${clockText(copy)}</td></tr>`)}</tbody></table>`;

/** Two concurrent copies and their merge. A value that the merge has replaced is faint. @param {{ merge: object }} properties */
const Merge = ({ merge: { at, receiver, sender, rows } }) => html`
  <div class="merge-trace"><p>${receiver.name} merged two concurrent copies at ${moment(at)}</p>
    <table><thead><tr><th>part</th><th>copy on ${receiver.name}</th><th>copy on ${sender.name}</th><th>merged</th><th>rule</th></tr></thead>
      <tbody>${rows.map(({ part, own, received, merged, rule }) => html`<tr><td>${part}</td>
        ${[[receiver, own], [sender, received]].map(([node, value]) => html`<td data-side=${`on ${node.name}`} class=${value === merged ? "" : "quiet"}>${value || "–"}</td>`)}
        <td data-side="merged"><b>${merged}</b></td><td class="quiet">${rule}</td></tr>`)}</tbody></table></div>`;

/** @param {{ id: string }} properties */
export function Copies({ id }) {
  const copies = useRepeated(() => ask(`/debug/jobs/${id}`), 5_000, id);
  return html`<${Panel} title="Copies"><${Loaded} from=${copies}>${({ verdict, replicas, merges }) => html`
    ${verdict.state !== "converged" && html`<p class="notice">${verdict.state}: ${verdict.reason}</p>`}
    <${Table} rows=${rowsOf(replicas)} />
    ${merges.map((merge) => html`<${Merge} merge=${merge} />`)}`}<//><//>`;
}
