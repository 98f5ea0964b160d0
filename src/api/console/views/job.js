// The view of one job. It says why the job failed, or why it waits.
import { html, useEffect, useState } from "../vendor/preact-htm.js";
import { JobActions } from "../actions.js";
import { ask, useData, useRepeated } from "../api.js";
import { Copies } from "../copies.js";
import { Files } from "../files.js";
import { commandOf, scriptOf } from "../flow/script.js";
import { asTyped, counted, moment, nameOf, nodeNow, shellWord, size, span } from "../format.js";
import { hasEnded } from "../lists.js";
import { Output } from "../output.js";
import { Badge, checkpointText, Command, JobLink, Loaded, Panel, Progress, StateLine, TaskBar, useTicks, useWidth } from "../parts.js";
import { Reason, useAwaitedNames, withNames } from "../reason.js";
import { afterRetries, isRetryable } from "../retries.js";
import { inputCells } from "../sweep/cells.js";
import { UseOfAttempt } from "../use.js";
import { mayChangeJobOf } from "../viewer.js";
import { FlowGraph } from "./flow.js";
import { Tasks } from "./jobs.js";
import { isSweep, SweepView } from "./sweep.js";

const MAX_SPEC_CHARACTERS = 20_000;

/** The attempts as bars, from the submit to the end of the job. The outline before the first bar is the time it waited. */
function Attempts({ job }) {
  const [width, box] = useWidth();
  const isOpen = !hasEnded(job);
  useTicks(isOpen ? 1_000 : 60_000);
  const from = Date.parse(job.submitted_at);
  const until = Math.max(from + 1_000, isOpen ? nodeNow() : Date.parse(job.ended_at ?? job.submitted_at));
  const x = (time) => ((Math.min(Math.max(time, from), until) - from) / (until - from)) * Math.max(width - 2, 0);
  const nameOf = (node) => job.attempts.find((attempt) => attempt.node === node)?.node_name ?? node;
  const repeatsState = job.attempts.length === 1 && job.attempts[0].phase === job.state;
  return html`<ol class="attempts" ref=${box}>
    ${job.attempts_omitted && html`<li class="quiet">${counted(job.attempts_omitted, "older attempt")}</li>`}
    ${job.attempts.map((attempt, at) => {
      const claimed = Date.parse(attempt.claimed_at);
      const start = Date.parse(attempt.started_at ?? attempt.claimed_at);
      const end = attempt.ended_at ? Date.parse(attempt.ended_at) : until;
      const waitedFrom = at === 0 ? from : Date.parse(job.attempts[at - 1].ended_at ?? attempt.claimed_at);
      return html`<li key=${`${attempt.number}${attempt.node}${attempt.claimed_at}`}>
        <p><b>${attempt.number}</b> on ${(attempt.ranks ?? [attempt]).map((rank) => rank.node_name).join(", ")} ${!repeatsState && html`<${Badge} state=${attempt.phase} />`}
          <span class="quiet">${moment(start)}${attempt.ended_at && ` to ${moment(end)}`}, ${span(end - start)}${attempt.usage?.cpu_ms !== undefined && attempt.usage?.cpu_ms !== null && `, ${span(attempt.usage.cpu_ms)} of CPU time`}${attempt.usage?.peak_memory_bytes && `, ${size(attempt.usage.peak_memory_bytes)} of memory`}</span></p>
        <svg width=${width} height="14" aria-hidden="true">
          <rect class="waited" x=${x(waitedFrom) + 0.5} y="3.5" width=${Math.max(x(Math.min(start, claimed)) - x(waitedFrom), 0)} height="7" rx="2" />
          <g class="bar" data-phase=${attempt.phase}><rect x=${x(start)} y="1" width=${Math.max(x(end) - x(start), 2)} height="12" rx="2.5" /></g>
        </svg>
        ${attempt.reason && html`<p class="quiet">${attempt.reason}</p>`}
        ${isOpen && attempt.phase === "lost" && attempt.overlaps.some((other) => !other.certain) && html`<p class="quiet">If its node is only cut off, this attempt may still run there.</p>`}
        ${attempt.overlaps.filter((other) => other.certain).map((other) => html`<p class="notice" key=${`${other.number}${other.node}`}>
          Ran at the same time as attempt ${other.number} on ${nameOf(other.node)}. <a href="#/merges">Merges</a> shows for how long.</p>`)}
      </li>`;
    })}
  </ol>`;
}

/** Why a waiting job waits. The nodes that could run it matter only if it waits for one. */
function Explanation({ job, names }) {
  const explanation = useData(`/v1/jobs/${job.id}/explain`, 5_000);
  return html`<${Panel} title="Why it waits"><${Loaded} from=${explanation}>${({ reason, waiting_for: condition, nodes, ahead }) => {
    const isForNodes = condition === "resources" || condition === "fitting_node";
    const listed = isForNodes || !nodes.some(({ fits }) => fits) ? nodes : [];
    return html`
      ${condition === "resume" ? html`<p>It is held, and starts only after its submitter or an administrator resumes it.</p>`
        : condition === "jobs" && job.spec.after ? html`<p>It starts when:</p><${After} after=${job.spec.after} names=${names} />`
        : condition && html`<p>${withNames(reason, names)}</p>`}
      ${ahead > 0 && html`<p>${counted(ahead, "job")} ${ahead === 1 ? "is" : "are"} before it in the queue.</p>`}
      <ul class="fits">${listed.map((node) => html`<li key=${node.node}><b>${node.name}</b> ${node.fits ? "can run it when it has free resources" : asTyped(node.obstacle)}</li>`)}</ul>`;
  }}<//><//>`;
}

/** Says where the job was submitted. Only the array or the schedule of a task stores that. */
function Origin({ job }) {
  const [parent, setParent] = useState(null);
  useEffect(() => {
    if (job.array) ask(`/v1/jobs/${job.array}`).then(setParent, () => setParent(null));
  }, []);
  const origin = job.spec.submitted_from ?? parent?.spec.submitted_from;
  if (!origin) return null;
  const changes = origin.has_changes ? "with uncommitted changes" : origin.has_untracked_files ? "with untracked files"
    : origin.has_changes === false ? "clean" : "not checked for changes";
  return html`<dt>from</dt><dd><code>${origin.directory}</code></dd>
    ${origin.commit && html`<dt>commit</dt><dd><code title=${origin.commit}>${origin.commit.slice(0, 12)}</code>, ${changes}</dd>`}`;
}

/** Shows a result as text, if it is text. */
function Result({ job }) {
  if (!job.result_bytes) return null;
  const { result } = job;
  const text = typeof result === "string" ? result : null;
  return html`<dt>result</dt><dd>${size(job.result_bytes)}, from attempt ${job.result_attempt}${text !== null && html`<pre>${text.slice(0, 4_000)}</pre>`}</dd>`;
}

/** The line of a task, or the cells of its row. @param {{ line: string }} props */
const Input = ({ line }) => html`<${Panel} title="Input"><dl class="details">
  ${[...inputCells(line)].map(([path, text]) => html`<dt>${JSON.parse(path).join(".")}</dt><dd>${text.slice(0, 4_000)}</dd>`)}</dl><//>`;

/** Reads a job. `now` is the job after its retries. The page of a sweep merges these itself. @param {string} id */
async function readJob(id) {
  const job = await ask(`/v1/jobs/${id}`);
  if (isSweep(job)) return { job };
  if (!job.steps) return { job, now: (await afterRetries([job]).catch(() => [job]))[0] };
  const plan = hasEnded(job) && job.state !== "succeeded" ? await ask(`/v1/jobs/${job.id}/retry`).catch(() => null) : null;
  if (!plan || plan.state === job.state) return { job, now: job };
  return { job, now: { ...job, own: job, state: plan.state, reason: `${plan.state} with its retries; this run: ${job.reason}` } };
}

/** A retry leads to the new job. The pages of flows and arrays show their retries themselves. */
function Actions({ job, now }) {
  const show = ([id]) => {
    if (id && !job.steps && !job.spec.array) location.hash = `#/jobs/${id}`;
  };
  const isDone = job.steps && now.state === "succeeded";
  return html`<${JobActions} noun=${job.steps ? "this flow" : "this job"} jobs=${[job]} retryable=${isRetryable(now) && !isDone ? [job] : []} onDone=${show} />`;
}

/** The jobs for which this one waits or has waited, and in which way they must end. */
function After({ after, names }) {
  const verbs = { failed: "fails", any: "ends" };
  return html`${after.map((text) => {
    const [id, condition] = text.split(":");
    return html`<div key=${id}><${JobLink} id=${id} children=${names.get(id)} /> ${verbs[condition] ?? "succeeds"}</div>`;
  })}`;
}

/** The limit of a queue, and how many of its jobs run and wait. */
function QueueLine({ queue }) {
  const { data } = useData("/v1/queues", 5_000);
  const now = data?.queues.find(({ name }) => name === queue.name);
  const limit = now?.limit ?? queue.limit;
  return html`<b>${queue.name}</b>: ${limit === 0 ? "paused" : `${limit} at once`}${now?.rate && `, ${now.rate}`}${now && `; ${now.running} running, ${now.waiting} waiting`}`;
}

/** The spec as JSON. Its text is made only while it is visible. */
function SpecText({ job }) {
  const [isOpen, setOpen] = useState(false);
  const text = isOpen ? asTyped(JSON.stringify(job.spec, null, 2)) : "";
  return html`<details onToggle=${(event) => setOpen(event.target.open)}><summary>The whole spec</summary>
    <pre tabindex="0" role="region" aria-label="Spec">${text.slice(0, MAX_SPEC_CHARACTERS)}</pre>
    ${text.length > MAX_SPEC_CHARACTERS && html`<p class="quiet">All of it: <${Command} text=${`flockwork job ${nameOf(job)} -o json`} /></p>`}</details>`;
}

/** Renders its children only while it is open. The record of an array can have megabytes, and each replica would send it. */
function OnRequest({ summary, children }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details onToggle=${(event) => setOpen(event.target.open)}><summary>${summary}</summary>${isOpen && children}</details>`;
}

export function Job({ id, filters }) {
  const job = useRepeated(() => readJob(id), 10_000, id);
  const names = useAwaitedNames(job.data?.job);
  return html`<${Loaded} from=${job}>${({ job: data, now }) => {
    const { spec, tasks, array } = data;
    const command = commandOf(spec).map(shellWord).join(" ");
    const script = scriptOf(spec);
    const title = asTyped(data.name ?? spec.handler ?? commandOf(spec).join(" ")).slice(0, 200) || data.id;
    const explanation = data.waiting_for && data.waiting_for !== "time" && html`<${Explanation} job=${data} names=${names} />`;
    return html`
      <p class="path"><a href="#/jobs">Jobs</a> / ${data.flow && html`<a href=${`#/jobs/${data.flow}`}>flow ${data.flow.slice(0, 8)}</a> / `}${array && html`<a href=${`#/jobs/${array}`}>${array.slice(0, 8)}</a> / task `}<code>${array ? data.number : data.id}</code></p>
      ${isSweep(data) ? html`<${SweepView} job=${{ ...data, reason: withNames(data.reason, names) }} title=${title} filters=${filters}>${explanation}<//>` : html`
        <div class="title"><h1>${title}</h1>${mayChangeJobOf(spec.submitted_by) && html`<${Actions} job=${data} now=${now} />`}</div>
        <${StateLine} state=${now.state} reason=${now.reason}>${now.own ? withNames(now.reason, names) : html`<${Reason} job=${data} names=${names} />`}<//>
        ${now.run && html`<p class="notice">This page shows an earlier run. <${JobLink} id=${now.run}>Open the retry<//></p>`}
        ${tasks ? html`<${TaskBar} tasks=${now.tasks ?? tasks} />` : html`<${Progress} progress=${data.progress} />`}
        ${array && spec.env?.FLOCKWORK_INPUT && html`<${Input} line=${spec.env.FLOCKWORK_INPUT} />`}
        ${data.steps ? html`<${FlowGraph} flow=${data} />` : explanation}
        ${tasks && !data.steps && html`<${Tasks} array=${data.id} title=${spec.schedule ? "Runs" : "Tasks"} filters=${filters} />`}`}
      ${(spec.files_out || spec.sync) && data.attempts.length > 0 && !data.removed && hasEnded(data) && html`<${Files} job=${data} />`}
      ${data.attempts.length > 0 && html`<${Panel} title="Attempts" aside=${html`<span class="legend"><span><i class="swatch waited"></i> waited</span></span>`}><${Attempts} job=${data} /><//>
        ${data.attempts.filter((attempt) => attempt.phase === "running" && !spec.handler).map((attempt) =>
          html`<${UseOfAttempt} key=${`${attempt.number}${attempt.node}`} job=${data} attempt=${attempt} />`)}
        <${Output} job=${data} name=${nameOf(data)} />`}
      <${Panel} title="Details"><dl class="details">
        ${script ? html`<dt>script</dt><dd><${Command} text=${script} /></dd>` : command && html`<dt>command</dt><dd><${Command} text=${command} /></dd>`}
        ${data.next_runs && html`<dt>next runs</dt><dd>${data.next_runs.map(moment).join(", ")}</dd>`}
        ${spec.after && html`<dt>starts when</dt><dd><${After} after=${spec.after} names=${names} /></dd>`}
        ${spec.queue && html`<dt>queue</dt><dd><${QueueLine} queue=${spec.queue} /></dd>`}
        <dt>submitted</dt><dd>${moment(data.submitted_at)}${data.spec.submitted_by && ` by ${data.spec.submitted_by}`}</dd>
        <${Origin} job=${data} />
        ${data.retry_of && html`<dt>retry of</dt><dd><${JobLink} id=${data.retry_of} /></dd>`}
        ${data.hook_of && html`<dt>hook of</dt><dd><${JobLink} id=${data.hook_of} /></dd>`}
        ${data.hooks?.map((hook) => html`<dt>hook</dt><dd><${JobLink} id=${hook} /></dd>`)}
        ${data.kept_until && html`<dt>kept until</dt><dd>${moment(data.kept_until)}</dd>`}
        ${data.checkpoint && html`<dt>checkpoint</dt><dd>${checkpointText(data.checkpoint)}</dd>`}
        <${Result} job=${data} />
        ${data.replicas && html`<dt>stored</dt><dd>on ${data.replicas.agree} of ${counted(data.replicas.of, "node")} in reach${data.final ? "; its state is final" : ""}</dd>`}
      </dl><${SpecText} job=${data} /><//>
      ${tasks ? html`<${OnRequest} summary="The copies of this record"><${Copies} id=${data.id} /><//>` : html`<${Copies} id=${data.id} />`}`;
  }}<//>`;
}
