// The first view. It shows whether all is well, what just happened, and what a person should look at.
import { html, useState } from "../vendor/preact-htm.js";
import { useData, useRepeated } from "../api.js";
import { Attention } from "../attention.js";
import { count, counted, moment, nodeNow } from "../format.js";
import { Badge, Command, Loaded, Panel, Problem } from "../parts.js";
import { Timeline } from "../timeline.js";
import { JobRows, readJobs } from "./jobs.js";

const PERIODS = [[1, "1 min"], [10, "10 min"], [60, "1 h"], [720, "12 h"], [1440, "24 h"]];

// How many jobs a narrow screen shows instead of the timeline.
const RECENT_JOBS = 8;

/** The numbers of single jobs and tasks. Each opens the list of these jobs. */
function Counts({ jobs, tasks }) {
  const state = (name) => tasks.by_state[name] ?? 0;
  const { time, resources, fitting_node: impossible, jobs: others, queue, majority } = tasks.waiting_for;
  const inArrays = Object.values(tasks.waiting_for).reduce((rest, number) => rest - number, state("pending"));
  const reasons = [[impossible, "no node can run them"], [resources, "for free resources"], [others, "for other jobs"], [queue, "for their queue"], [time, "for their time, or paused"], [majority, "for a majority"], [inArrays, "for their turn in an array"]];
  const given = reasons.filter(([number]) => number > 0);
  const why = given.length === 1 ? given[0][1] : given.map(([number, reason]) => `${count(number)} ${reason}`).join(", ");
  const chips = [
    ["running", state("running"), "busy", "#/jobs?state=running"],
    ["waiting", state("pending"), state("pending") ? "warn" : "", "#/jobs?state=pending", why],
    ["failed", state("failed"), state("failed") ? "bad" : "", "#/jobs?state=failed"],
    ["done", state("succeeded"), "", "#/jobs?state=succeeded"],
    ["cancelled", state("cancelled"), "", "#/jobs?state=cancelled"],
    ["ran twice", jobs.ran_twice, jobs.ran_twice ? "warn" : "", "#/merges"],
  ];
  const shown = chips.filter(([name, number]) => number > 0 || !["cancelled", "ran twice"].includes(name));
  return html`<ul class="chips" aria-label="Tasks and single jobs">
    ${shown.map(([name, number, tone, address, detail]) => html`
      <li key=${name}><a href=${address} data-tone=${tone || undefined}><b>${count(number)}</b> ${name}${detail && html`<small>${detail}</small>`}</a></li>`)}
    <li class="quiet">each task of an array counts</li>
    ${!jobs.complete && html`<li class="quiet">${jobs.counting ? "still counting…" : "there may be more"}</li>`}
  </ul>`;
}

const Changes = ({ changes }) => (changes.length ? html`<ol class="changes">
  ${changes.map((change) => html`<li key=${`${change.at}${change.node}${change.is}`}><time>${moment(change.at)}</time>
    <span>${change.name} ${change.is ? html`is <${Badge} state=${change.is} />` : "was removed"}${change.reason && `: ${change.reason}`}</span></li>`)}</ol>`
  : html`<p class="quiet">No node has come or gone.</p>`);

function TimelinePanel() {
  const [minutes, setMinutes] = useState(10);
  const path = () => `/v1/attempts?from=${new Date(nodeNow() - minutes * 60_000).toISOString()}`;
  const attempts = useData(path, 5_000, minutes);
  const nodes = useData("/v1/nodes");
  const periods = html`<span class="choice" role="group" aria-label="Period">${PERIODS.map(([length, text]) => html`
    <button type="button" key=${length} aria-pressed=${length === minutes} onClick=${() => setMinutes(length)}>${text}</button>`)}</span>`;
  const { data } = attempts;
  const hasLane = (node) => node.state !== "left" || data.density?.[node.id] || data.attempts?.some((attempt) => attempt.node === node.id);
  return html`<${Panel} title="Attempts by node" aside=${html`${data && html`<span class="quiet">${counted(data.total, "attempt")}</span>`}${periods}`}>
    <${Problem} error=${attempts.error ?? nodes.error} />
    ${data && nodes.data ? html`<${Timeline} data=${data} nodes=${nodes.data.nodes.filter(hasLane)} />` : html`<p class="loading">Loading…</p>`}
  <//>`;
}

function RecentJobs() {
  const jobs = useRepeated(() => readJobs(new URLSearchParams(), { limit: RECENT_JOBS }), 10_000, "recent");
  return html`<${Panel} title="Latest jobs"><${Loaded} from=${jobs}>${(data) => html`<${JobRows} jobs=${data.jobs} />`}<//><//>`;
}

const isNarrow = matchMedia("(max-width: 40rem)");

export function Now({ summary, headline }) {
  return html`
    <h1 class="headline" data-tone=${headline.tone}>${headline.sentence}${headline.detail && html` <small>${headline.detail}</small>`}</h1>
    <${Loaded} from=${summary}>${(data) => html`
      <${Counts} jobs=${data.jobs} tasks=${data.tasks} />
      ${data.jobs.total === 0 && html`<p class="welcome">There are no jobs yet. Submit the first one: <${Command} text="flockwork run -- echo hello" /></p>`}
      ${isNarrow.matches ? html`
        <${Panel} title="Needs attention"><${Attention} summary=${data} /><//>
        <${RecentJobs} />` : html`
        <${TimelinePanel} />
        <div class="columns">
          <${Panel} title="Needs attention"><${Attention} summary=${data} /><//>
          <${Panel} title="Nodes that came and went"><${Changes} changes=${data.member_changes} /><//>
        </div>`}`}
    <//>`;
}
