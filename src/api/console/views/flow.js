// The graph of a flow. Each step shows its state, progress, time and reuse, and a failed one leads to its failed task.
import { html, useEffect, useMemo, useRef } from "../vendor/preact-htm.js";
import { useRepeated } from "../api.js";
import { pictureOf } from "../flow/layout.js";
import { FlowSteps } from "../flow/steps.js";
import { count, nodeNow, span } from "../format.js";
import { hasEnded } from "../lists.js";
import { Loaded, Panel, SYMBOLS, TaskBar, TONES, useTicks } from "../parts.js";
import { withNames } from "../reason.js";

/** @typedef {import("../lists.js").Job} Job */

const STATES = ["failed", "running", "pending", "succeeded", "cancelled", "unknown"];
const MAX_NAMED_FAILURES = 10;
const OMISSIONS = { implied: "Arrows that follow from others are left out.", all: "The arrows are too many to draw." };

/** @param {Job} step @returns {string} */
const addressOf = (step) => `#/jobs/${step.failedTask ?? step.run ?? step.id}`;

/** Returns the texts of a step. Those that do not apply are empty. @param {Job} step @returns {Record<string, string>} */
function factsOf({ own, tasks, progress, reusedTasks, reused_from: origin, started_at: start, ended_at: end }) {
  const total = tasks && tasks.pending + tasks.running + tasks.succeeded + tasks.failed + tasks.cancelled;
  const isReused = Boolean(origin) || (reusedTasks > 0 && reusedTasks === total);
  return {
    done: tasks ? `${count(tasks.succeeded)}/${count(total)}` : progress && !end ? `${Math.floor(progress.fraction * 100)} %` : "",
    failed: tasks?.failed ? `${count(tasks.failed)} failed` : "",
    reused: reusedTasks && !isReused ? `${count(reusedTasks)} reused` : "",
    time: own ? "retried" : isReused ? "reused" : start ? span((end ? Date.parse(end) : nodeNow()) - Date.parse(start)) : "",
  };
}

/** @param {{ step: Job, box: import("../flow/layout.js").Box, isCompact: boolean }} props */
function Step({ step, box, isCompact }) {
  const { done, failed, reused, time } = factsOf(step);
  const joined = (...texts) => texts.filter(Boolean).join(" · ");
  const label = joined(step.name, step.state, done, reused, time, step.reason);
  return html`<a class="step" href=${addressOf(step)} title=${label} aria-label=${label} data-state=${step.state} data-tone=${TONES[step.state]}
      style=${{ left: `${box.x}px`, top: `${box.y}px`, width: `${box.width}px`, height: `${box.height}px` }}>
    <b><span class="badge">${SYMBOLS[step.state]}</span> ${step.name}</b>
    ${isCompact ? html`<small>${joined(done, time)}</small>` : html`
      <small>${joined(step.state, time)}</small>
      ${step.tasks && html`<${TaskBar} tasks=${step.tasks} />`}
      <small>${joined(done, failed, reused, step.node && `on ${step.node.name}`)}</small>`}</a>`;
}

/** @param {{ picture: import("../flow/layout.js").Picture }} props */
const Arrows = ({ picture }) => html`<svg width=${picture.width} height=${picture.height} aria-hidden="true">
  <marker id="flow-arrow" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" orient="auto"><path d="M0 0L8 4L0 8Z" /></marker>
  ${picture.frames.map((frame) => html`<rect ...${frame} rx="9" />`)}
  ${picture.arrows.map(({ condition, path }) => html`<path class="arrow" data-condition=${condition} marker-end="url(#flow-arrow)" d=${path} />`)}</svg>`;

/** Counts the steps, and names the failed ones, which may lie outside the visible part. @param {{ steps: Job[] }} props */
function Overview({ steps }) {
  const numbers = STATES.map((state) => [state, steps.filter((step) => step.state === state).length]).filter(([, number]) => number > 0);
  const failed = steps.filter((step) => step.state === "failed" || step.failedTask).slice(0, MAX_NAMED_FAILURES);
  return html`<p class="flow-overview">
    ${numbers.map(([state, number]) => html`<span class="badge" data-tone=${TONES[state]}>${SYMBOLS[state]} ${count(number)} ${state}</span>`)}
    ${failed.length > 0 && html`<span>Errors:</span>${failed.map((step) => html`<a href=${addressOf(step)}>${step.name}</a>`)}`}</p>`;
}

/** @param {{ flow: Job }} props */
export function FlowGraph({ flow }) {
  const picture = useMemo(() => pictureOf(flow.spec.steps), [flow.id]);
  const reader = useMemo(() => new FlowSteps(flow), [flow.id]);
  const states = useRepeated(() => reader.read(), 5_000, flow.id);
  const frame = useRef(null);
  useEffect(() => {
    frame.current?.scrollTo(0, picture.steps.get(flow.steps[0].name).y - frame.current.clientHeight / 2);
  }, [states.data === null]);
  useTicks(hasEnded(flow) ? 60_000 : 1_000);
  const missing = flow.state === "pending" ? { state: "pending" } : { state: "unknown", reason: "it has expired, or is out of reach" };
  const hasConditions = picture.arrows.some(({ condition }) => condition !== "ok");
  const legend = [OMISSIONS[picture.omitted], hasConditions && "Dashed: after any end. Red: after a failure."].filter(Boolean).join(" ");
  return html`<${Panel} title="Steps" aside=${html`<span class="quiet">${legend}</span>`}><${Loaded} from=${states}>${(known) => {
    const names = new Map(flow.steps.map(({ id, name }) => [id, name]));
    const steps = flow.steps.map((step) => {
      const found = known[step.id] ?? missing;
      return { ...found, ...step, reason: withNames(found.reason ?? "", names) };
    });
    return html`<${Overview} steps=${steps} />
      <div class="flow" ref=${frame} data-compact=${picture.isCompact ? "yes" : "no"}><${Arrows} picture=${picture} />
        ${steps.map((step) => html`<${Step} key=${step.name} step=${step} box=${picture.steps.get(step.name)} isCompact=${picture.isCompact} />`)}</div>`;
  }}<//><//>`;
}
