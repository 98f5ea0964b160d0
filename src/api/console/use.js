// Shows what running attempts use now: a table for a node, and curves for a job. The figures come from `/v1/top`.
import { html } from "./vendor/preact-htm.js";
import { useData } from "./api.js";
import { count, nameOf, size, span } from "./format.js";
import { JobLink, Loaded, Panel } from "./parts.js";

const INTERVAL_MS = 2_000;
const MAX_ROWS = 100;
const CHART_WIDTH = 600;
const CHART_HEIGHT = 60;

const processors = (cpus) => cpus.toFixed(2);

const gpuText = ({ index, busy, memory_bytes: memory }) =>
  `GPU ${index}${busy === null ? "" : `: ${Math.round(busy * 100)} % busy`}${memory === null ? "" : `, ${size(memory)}`}`;

const Missing = ({ missing }) => missing.map(({ node, reason }) =>
  html`<p class="notice" key=${node.node}>No figures from ${node.name}: ${reason}.</p>`);

/** The attempts that a node runs now, the busiest first. */
export function RunningOn({ node }) {
  const top = useData(`/v1/top?node=${node.id}`, INTERVAL_MS);
  const all = html`<a href=${`#/jobs?node=${encodeURIComponent(node.name)}`}>all its jobs</a>`;
  return html`<${Panel} title=${`Running on ${node.name}`} aside=${all}><${Loaded} from=${top}>${({ attempts, omitted, missing }) => html`
    <${Missing} missing=${missing} />
    ${attempts.length === 0 ? missing.length === 0 && html`<p class="quiet">No job runs there now.</p>` : html`<table class="running">
      <thead><tr><th>job</th><th>CPUs</th><th>memory</th><th>runs for</th></tr></thead>
      <tbody>${attempts.slice(0, MAX_ROWS).map((attempt) => html`<tr key=${`${attempt.id}${attempt.attempt}`}>
        <td class="title"><${JobLink} id=${attempt.id}>${attempt.title || nameOf(attempt)}<//>
          <small>${[nameOf(attempt), attempt.submitted_by && `by ${attempt.submitted_by}`, ...attempt.gpus.map(gpuText)].filter(Boolean).join(" · ")}</small></td>
        <td>${attempt.cpus !== null && processors(attempt.cpus)}</td>
        <td>${attempt.memory_bytes !== null && size(attempt.memory_bytes)}</td>
        <td>${span(attempt.running_seconds * 1_000)}</td></tr>`)}</tbody></table>`}
    ${attempts.length > MAX_ROWS && html`<p class="quiet">and ${count(attempts.length + omitted - MAX_ROWS)} more</p>`}`}<//><//>`;
}

/** Draws one figure of the samples as steps, from the start of the attempt. The top is the highest value, or `least`. */
function Curve({ name, samples, field, now, least, text }) {
  const most = Math.max(...samples.map((sample) => sample[field]));
  const until = samples.at(-1).seconds;
  const y = (value) => CHART_HEIGHT - (value / Math.max(most, least)) * CHART_HEIGHT;
  const steps = samples.map((sample) => `V${y(sample[field])}H${(sample.seconds / until) * CHART_WIDTH}`).join("");
  return html`<figure class="curve" data-figure=${field}>
    <figcaption>${name}: <b>${text(now)}</b> now, at most ${text(most)}</figcaption>
    <svg viewBox=${`0 0 ${CHART_WIDTH} ${CHART_HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
      <rect class="room" width=${CHART_WIDTH} height=${CHART_HEIGHT} /><path class="density" d=${`M0 ${CHART_HEIGHT}${steps}V${CHART_HEIGHT}Z`} /></svg>
    <small><span>start</span><span>${span(until * 1_000)}</span></small></figure>`;
}

/** The processors and the memory that a running attempt has used since its start. */
export function UseOfAttempt({ job, attempt }) {
  const top = useData(`/v1/top?node=${attempt.node}&job=${job.id}`, INTERVAL_MS);
  return html`<${Panel} title=${`Use of attempt ${attempt.number}`}><${Loaded} from=${top}>${({ attempts, missing }) => {
    const running = attempts.find((other) => other.attempt === attempt.number);
    if (!running?.history.length) return missing.length ? html`<${Missing} missing=${missing} />` : html`<p class="quiet">There are no figures yet.</p>`;
    return html`<div class="columns">
      <${Curve} name="CPUs" samples=${running.history} field="cpus" now=${running.cpus} least=${1} text=${processors} />
      <${Curve} name="memory" samples=${running.history} field="memory_bytes" now=${running.memory_bytes} least=${1} text=${size} /></div>
      ${running.gpus.length > 0 && html`<p>${running.gpus.map(gpuText).join("; ")}</p>`}`;
  }}<//><//>`;
}
