// The view of merges. After a network partition, it shows which jobs ran on both sides, and for how long.
import { html } from "../vendor/preact-htm.js";
import { useData } from "../api.js";
import { ago, count, counted, moment, nodeNow, span } from "../format.js";
import { Badge, Command, JobLink, Loaded, Panel, useWidth } from "../parts.js";

const MAX_PAIRS = 200;

const ranBoth = (pair) => pair.certain && pair.seconds !== 0;

const describeRuns = ({ first, second }) =>
  `attempt ${first.number} on ${first.name} (${first.phase}), attempt ${second.number} on ${second.name} (${second.phase})`;

/** Two attempts, one below the other. The marked part is the time in which both ran. */
function Pair({ job, pair, width }) {
  const { first, second, from, until, seconds } = pair;
  const runs = [first, second].map((run) => ({ ...run, start: Date.parse(run.started_at ?? from), end: Date.parse(run.ended_at ?? until) || nodeNow() }));
  const begin = Math.min(...runs.map((run) => run.start));
  const end = Math.max(...runs.map((run) => run.end), begin + 1);
  const x = (time) => ((time - begin) / (end - begin)) * (width - 2) + 1;
  const isDrawable = runs.every((run) => Number.isFinite(run.start));
  return html`<li data-row tabindex="-1">
    <div><${JobLink} id=${job.id}>${job.title.slice(0, 80)}<//> <${Badge} state=${job.state} /><p class="quiet" title=${from && ago(from)}>${moment(from)}</p></div>
    <div>${isDrawable && width > 0 && html`<svg width=${width} height="40" aria-hidden="true">
        ${runs.map((run, at) => html`<g class="bar" data-phase=${run.phase} key=${at}><rect x=${x(run.start)} y=${at * 21 + 1} width=${Math.max(x(run.end) - x(run.start), 2)} height="17" rx="2.5" />
          <text class="inside" x=${x(run.start) + 5} y=${at * 21 + 13}>${`${run.number} on ${run.name}`.slice(0, Math.max(0, Math.floor((x(run.end) - x(run.start) - 8) / 6.2)))}</text></g>`)}
        ${from && until && html`<rect class="both" x=${x(Date.parse(from))} y="0.5" width=${Math.max(x(Date.parse(until)) - x(Date.parse(from)), 2)} height="39" />`}</svg>`}
      <p class="quiet">${describeRuns(pair)}</p></div>
    <b>${seconds === null ? "both still run" : `both ran for ${span(seconds * 1000)}`}</b>
  </li>`;
}

function Pairs({ jobs }) {
  const [width, box] = useWidth();
  const pairs = jobs.flatMap((job) => job.overlaps.map((pair) => ({ job, pair })));
  const bars = width > 700 ? Math.floor(width * 0.45) : width - 8;
  return html`<ul class="pairs" ref=${box}>${pairs.slice(0, MAX_PAIRS).map(({ job, pair }) => html`
    <${Pair} key=${`${job.id}${pair.first.number}${pair.first.node}${pair.second.number}${pair.second.node}`} job=${job} pair=${pair} width=${bars} />`)}
    ${pairs.length > MAX_PAIRS && html`<li class="quiet">${count(pairs.length - MAX_PAIRS)} more: <${Command} text="flockwork merges" /></li>`}</ul>`;
}

export function Merges() {
  const merges = useData("/debug/merges");
  return html`
    <h1>Merges</h1>
    <p class="lead">During a network partition both sides continue, so a job can run on both. When the nodes meet again, they merge what happened, and each job has one state. This is what ran twice.</p>
    <${Loaded} from=${merges}>${({ jobs, absences, queues, more, missing }) => {
      const certain = jobs.filter((job) => job.overlaps.some(ranBoth));
      const possible = jobs.filter((job) => !job.overlaps.some(ranBoth));
      return html`
        ${missing.length > 0 && html`<p class="notice">These nodes did not answer, and may know of more: ${missing.join(", ")}</p>`}
        <${Panel} title=${`${counted(certain.length, "job")} ran twice`}>
          ${certain.length ? html`<${Pairs} jobs=${certain} />` : html`<p class="quiet">No job ran on two nodes at the same time.</p>`}
          ${more && html`<p class="quiet">Only the newest are listed.</p>`}<//>
        ${possible.length > 0 && html`<${Panel} title=${`${counted(possible.length, "job")} may have run twice`}>
          <p class="quiet">It is not known whether the first attempt had ended when the second began.</p>
          <ul class="possible">${possible.slice(0, MAX_PAIRS).map((job) => html`<li key=${job.id}><${JobLink} id=${job.id}>${job.title.slice(0, 80)}<//> <span class="quiet">${describeRuns(job.overlaps[0])}</span></li>`)}</ul><//>`}
        ${queues.length > 0 && html`<${Panel} title="Queues in which too many jobs ran"><ul class="possible">${queues.map((excess) => html`
          <li key=${excess.queue}><b>${excess.queue}</b> ${excess.running} jobs ran at once, and ${excess.limit} may <span class="quiet">from ${moment(excess.from)}${excess.until && ` to ${moment(excess.until)}`}</span></li>`)}</ul><//>`}
        <${Panel} title="Nodes that were down">${absences.length ? html`<table><thead><tr><th>node</th><th>from</th><th>until</th><th>for</th><th>reason</th></tr></thead>
          <tbody>${absences.toReversed().map((absence) => html`<tr key=${`${absence.node}${absence.from}`}><td>${absence.name}</td><td>${moment(absence.from)}</td>
            <td>${absence.until ? moment(absence.until) : html`<${Badge} state="down" />`}</td><td>${span((absence.until ? Date.parse(absence.until) : nodeNow()) - Date.parse(absence.from))}</td>
            <td class="reason">${absence.reason}</td></tr>`)}</tbody></table>` : html`<p class="quiet">No node was down, as far as this node remembers.</p>`}<//>`;
    }}<//>`;
}
