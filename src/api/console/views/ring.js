// The view of the ring. It shows which node decides for which part of all job ids.
import { html, useMemo, useState } from "../vendor/preact-htm.js";
import { useData } from "../api.js";
import { byName, count, counted, moment, nodeNow, span, withMoments } from "../format.js";
import { Badge, Loaded, Panel } from "../parts.js";

// A ring with more partitions draws this many arcs, each with the owner of most of its partitions.
const MAX_ARCS = 256;
const MAX_PARTITIONS_DRAWN = 1_000;
const COLOURS = 8;
const [OUTER, INNER] = [98, 70];

/** Returns the owner of each arc of the picture. */
export function arcOwners(partitions) {
  if (partitions.length <= MAX_PARTITIONS_DRAWN) return partitions.map((partition) => partition.active_replicas[0]);
  const each = partitions.length / MAX_ARCS;
  return Array.from({ length: MAX_ARCS }, (_, arc) => {
    const owners = partitions.slice(arc * each, (arc + 1) * each).map((partition) => partition.active_replicas[0]);
    const numbers = Map.groupBy(owners, (owner) => owner);
    return [...numbers.values()].reduce((most, own) => (own.length > most.length ? own : most))[0];
  });
}

/** Returns the partition of an id, which its first bits name. */
export function partitionOf(id, partitions) {
  return Number(BigInt(`0x${id.padEnd(32, "0")}`) >> BigInt(128 - Math.log2(partitions)));
}

const point = (radius, turn) => `${(radius * Math.sin(turn * 2 * Math.PI)).toFixed(2)} ${(-radius * Math.cos(turn * 2 * Math.PI)).toFixed(2)}`;

/** Draws one path for each node, so that many arcs cost little. */
function Picture({ partitions, colourOf, marked }) {
  const paths = useMemo(() => {
    const owners = arcOwners(partitions);
    const byOwner = new Map();
    owners.forEach((owner, at) => {
      const [from, to] = [at / owners.length, (at + 1) / owners.length];
      const arc = `M${point(INNER, from)}L${point(OUTER, from)}A${OUTER} ${OUTER} 0 0 1 ${point(OUTER, to)}L${point(INNER, to)}A${INNER} ${INNER} 0 0 0 ${point(INNER, from)}Z`;
      byOwner.set(owner, (byOwner.get(owner) ?? "") + arc);
    });
    return [...byOwner];
  }, [partitions]);
  const turn = marked === null ? null : (marked + 0.5) / partitions.length;
  return html`<svg class="ring" viewBox="-104 -104 208 208" role="img" aria-label="The ring: the share of each node. The list has the numbers.">
    ${paths.map(([owner, path]) => html`<path key=${owner} d=${path} data-colour=${colourOf(owner)} />`)}
    ${turn !== null && html`<path class="hand" d=${`M${point(INNER - 12, turn)}L${point(OUTER + 5, turn)}`} />`}
    <text y="-2">${count(partitions.length)}</text><text class="small" y="14">partitions</text></svg>`;
}

/** Shows the nodes of an id that the user types. */
function Lookup({ partitions, nameOf, id, onInput }) {
  const isValid = /^[0-9a-f]{1,32}$/.test(id);
  const partition = isValid && partitions[partitionOf(id, partitions.length)];
  return html`<div class="lookup"><label>Which nodes have the job <input type="search" value=${id} placeholder="3f2a9c04" spellcheck="false" onInput=${(event) => onInput(event.target.value.trim().toLowerCase())} /></label>
    ${id && !isValid && html`<p class="problem">An id has the digits 0 to 9 and a to f.</p>`}
    ${partition && html`<ol>${partition.active_replicas.map((node, at) => html`<li key=${node}><b>${nameOf(node)}</b> ${at === 0 ? "decides when and where it runs" : `has a copy, and takes over ${at === 1 ? "next" : "after that"}`}</li>`)}</ol>
      <p class="quiet">partition ${partition.partition} of ${count(partitions.length)}</p>`}</div>`;
}

/** The verdict on the cluster, and the table of `flockwork debug`. A member that is out of reach has no figures. */
function Agreement({ verdict, node, members, ring, reports }) {
  const row = ([id, { name, state, since }]) => html`<tr key=${id}><td class="title">${name}</td><td><${Badge} state=${state} /></td>
    ${Object.entries({
      for: span(nodeNow() - Date.parse(since)),
      ring: ring.fingerprints[id] === ring.own ? "same" : ring.fingerprints[id]?.slice(0, 8),
      sees: reports[id]?.members,
      records: reports[id]?.records,
      differing: reports[id]?.partitions_differing,
    }).map(([column, value]) => html`<td data-column=${column}>${value ?? "–"}</td>`)}</tr>`;
  return html`<${Panel} title="Do the nodes agree?" aside=${html`<span class="quiet">as ${members[node]?.name} sees it</span>`}>
    <p class="verdict"><${Badge} state=${verdict.state} />: ${withMoments(verdict.reason)}</p>
    <table class="members"><thead><tr>${["member", "state", "for", "ring", "sees", "records", "differing"].map((name) => html`<th>${name}</th>`)}</tr></thead>
      <tbody>${Object.entries(members).sort(([, a], [, b]) => byName(a.name, b.name)).map(row)}</tbody></table><//>`;
}

/** What moves, and how long it still takes. */
const Moves = ({ moving, missing_copies: missing, misplaced_copies: misplaced, partitions }) => html`<ul class="moves">
  <li>${partitions.in_sync === partitions.total ? `All ${count(partitions.total)} partitions of this node are equal to the copies that it reaches.`
    : `${count(partitions.total - partitions.in_sync)} of ${count(partitions.total)} partitions of this node are being compared or copied.`}</li>
  ${moving && html`<li>${counted(moving.records_left || moving.waiting_to_be_sent, "job record")} of ${count(moving.records)} still to move since ${moment(moving.since)}${
    moving.records_per_second > 0 && moving.records_left > 0 ? `, about ${span((moving.records_left / moving.records_per_second) * 1000)} left` : ""}.</li>`}
  ${!moving && misplaced > 0 && html`<li>${counted(misplaced, "job record")} to hand to other nodes.</li>`}
  ${missing.objects > 0 && html`<li>${counted(missing.objects, "job record")} ${missing.objects === 1 ? "has" : "have"} too few copies, because a node is down. ${
    missing.copied_from === null ? "No other node can take a copy." : Date.parse(missing.copied_from) > nodeNow() ? `Other nodes begin to copy them at ${moment(missing.copied_from)}, unless it returns.` : "They are being copied."}</li>`}</ul>`;

export function Ring() {
  const ring = useData("/debug/ring", 15_000);
  const convergence = useData("/debug/convergence", 3_000);
  const [id, setId] = useState("");
  return html`
    <h1>Ring</h1>
    <p class="lead">There is no manager. Each job id has a fixed place on this ring, and the next live node decides for it. Each node computes the ring from the members that it sees.</p>
    <div><${Loaded} from=${convergence}>${(data) => html`<${Agreement} ...${data} />`}<//></div>
    <div><${Loaded} from=${ring}>${({ shares, partitions }) => {
      const sorted = [...shares].sort((a, b) => byName(a.name, b.name));
      const colourOf = (node) => sorted.findIndex((share) => share.node === node) % COLOURS;
      const nameOf = (node) => shares.find((share) => share.node === node)?.name ?? node;
      const marked = /^[0-9a-f]{1,32}$/.test(id) ? partitionOf(id, partitions.length) : null;
      return html`<div class="columns">
        <${Panel} title="Who decides for which jobs"><div class="shares"><${Picture} partitions=${partitions} colourOf=${colourOf} marked=${marked} />
          <table><thead><tr><th>node</th><th>decides for</th><th>has copies of</th></tr></thead>
            <tbody>${sorted.map((share) => html`<tr key=${share.node}><td><i class="swatch" data-colour=${colourOf(share.node)}></i>${share.name}</td>
              <td>${((share.owned / partitions.length) * 100).toFixed(0)} %</td><td>${((share.active_replicas / partitions.length) * 100).toFixed(0)} %</td></tr>`)}</tbody></table></div><//>
        <div><${Panel} title="Find a job"><${Lookup} partitions=${partitions} nameOf=${nameOf} id=${id} onInput=${setId} /><//>
          <${Panel} title="What moves">${convergence.data && html`<${Moves} ...${convergence.data} />`}<//></div>
      </div>`;
    }}<//></div>`;
}
