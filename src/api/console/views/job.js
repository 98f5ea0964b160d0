// The view of one job. It says why the job failed, or why it waits.
import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact-htm.js";
import { RECONNECT_DELAY_MS, ask, refresh, urlOf, useData } from "../api.js";
import { Copies } from "../copies.js";
import { Files } from "../files.js";
import { scriptOf } from "../flow/script.js";
import { asTyped, counted, moment, nameOf, nodeNow, shellWord, size, span } from "../format.js";
import { Badge, checkpointText, Command, Confirm, JobLink, Loaded, Panel, Problem, Progress, StateLine, TaskBar, useTicks, useWidth } from "../parts.js";
import { Reason, useAwaitedNames, withNames } from "../reason.js";
import { inputCells } from "../sweep/cells.js";
import { UseOfAttempt } from "../use.js";
import { mayChangeJobOf } from "../viewer.js";
import { FlowGraph } from "./flow.js";
import { Tasks } from "./jobs.js";
import { isSweep, SweepView } from "./sweep.js";

const MAX_LOG_CHARACTERS = 200_000;
const MAX_SPEC_CHARACTERS = 20_000;
const COLOUR_CODES = new RegExp(`${String.fromCharCode(27)}\\[[\\d;]*m`, "g");
const ENDED = ["succeeded", "failed", "cancelled"];

/** The attempts as bars, from the submit to the end of the job. The outline before the first bar is the time it waited. */
function Attempts({ job }) {
  const [width, box] = useWidth();
  const isOpen = !ENDED.includes(job.state);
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

/** Why a waiting job waits, for each node. */
function Explanation({ id }) {
  const explanation = useData(`/v1/jobs/${id}/explain`, 5_000);
  return html`<${Panel} title="Why it waits"><${Loaded} from=${explanation}>${({ nodes, ahead }) => html`
    ${ahead > 0 && html`<p>${counted(ahead, "job")} ${ahead === 1 ? "is" : "are"} before it in the queue.</p>`}
    <ul class="fits">${nodes.map((node) => html`<li key=${node.node}><b>${node.name}</b> ${node.fits ? "can run it when it has free resources" : asTyped(node.obstacle)}</li>`)}</ul>`}<//><//>`;
}

/** Reads the output of the job while it grows, and keeps its end. */
function useLog(id) {
  const [log, setLog] = useState({ text: "", isCut: false, error: null, isOver: false });
  useEffect(() => {
    const reading = new AbortController();
    const read = async () => {
      const answer = await fetch(urlOf(`/v1/jobs/${id}/logs?follow&attempt=all`), { signal: reading.signal });
      if (!answer.ok) throw Object.assign(new Error((await answer.json()).error.message), { isFinal: answer.status < 500 });
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      setLog({ text: "", isCut: false, error: null, isOver: false });
      for (let part = await reader.read(); !part.done; part = await reader.read()) {
        const { value } = part;
        setLog((old) => {
          const text = (old.text + value).replace(COLOUR_CODES, "");
          return { ...old, text: text.slice(-MAX_LOG_CHARACTERS), isCut: old.isCut || text.length > MAX_LOG_CHARACTERS };
        });
      }
      setLog((old) => ({ ...old, isOver: true }));
    };
    // The node may return, or a proxy may find another one.
    const keepReading = () => read().catch((error) => {
      if (reading.signal.aborted) return;
      setLog((old) => ({ ...old, error }));
      if (!error.isFinal) setTimeout(keepReading, RECONNECT_DELAY_MS);
    });
    keepReading();
    return () => reading.abort();
  }, [id]);
  return log;
}

function Log({ id, name }) {
  const { text, isCut, error, isOver } = useLog(id);
  const [search, setSearch] = useState("");
  const box = useRef(null);
  const isAtEnd = useRef(true);
  const lines = useMemo(() => {
    const wanted = search.toLowerCase();
    return wanted ? text.split("\n").filter((line) => line.toLowerCase().includes(wanted)) : null;
  }, [text, search]);
  useEffect(() => {
    if (isAtEnd.current && box.current) box.current.scrollTop = box.current.scrollHeight;
  }, [text, search]);
  const note = (event) => {
    const { scrollTop, scrollHeight, clientHeight } = event.target;
    isAtEnd.current = scrollTop + clientHeight > scrollHeight - 20;
  };
  const find = html`<input type="search" placeholder="search the output" aria-label="Show only lines with this text" value=${search} onInput=${(event) => setSearch(event.target.value)} />
    ${lines && html`<span class="quiet">${counted(lines.length, "line")}</span>`}`;
  return html`<${Panel} title="Output" aside=${find}>
    ${isCut && html`<p class="quiet">Only the end is shown. All of it: <${Command} text=${`flockwork logs ${name}`} /></p>`}
    <pre ref=${box} onScroll=${note} tabindex="0" role="region" aria-label="Output of the job">${lines ? lines.join("\n") : text || (isOver ? "The job has written nothing." : "Nothing yet.")}</pre>
    <${Problem} error=${error} /><//>`;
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

function Actions({ job }) {
  const [isAsking, setAsking] = useState(false);
  const isEnded = ENDED.includes(job.state);
  const cancel = async () => {
    await ask(`/v1/jobs/${job.id}`, { method: "DELETE" });
    refresh();
  };
  const pause = async () => {
    await ask(`/v1/jobs/${job.id}/${job.paused ? "resume" : "pause"}`, { method: "POST" });
    refresh();
  };
  const retry = async () => {
    const { id } = await ask(`/v1/jobs/${job.id}/retry`, { method: "POST" });
    location.hash = `#/jobs/${id}`;
  };
  return html`
    ${job.spec.schedule && !isEnded && html`<button type="button" onClick=${pause}>${job.paused ? "Resume" : "Pause"}</button>`}
    <button type="button" onClick=${() => setAsking(true)}>${isEnded ? "Retry…" : "Cancel…"}</button>
    ${isAsking && (isEnded
      ? html`<${Confirm} title="Retry this job?" action="Retry it" onConfirm=${retry} onClose=${() => setAsking(false)}><p>${job.tasks ? "The tasks that did not succeed become a new job." : "It becomes a new job with the same command."}</p><//>`
      : html`<${Confirm} title="Cancel this job?" action="Cancel it" onConfirm=${cancel} onClose=${() => setAsking(false)}><p>A running attempt is stopped.</p><//>`)}`;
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
  const job = useData(`/v1/jobs/${id}`);
  const names = useAwaitedNames(job.data);
  return html`<${Loaded} from=${job}>${(data) => {
    const { spec, tasks, array } = data;
    const command = (spec.command ?? []).map(asTyped).map(shellWord).join(" ");
    const script = scriptOf(spec);
    const title = asTyped(data.name ?? spec.handler ?? (spec.command ?? []).join(" ")).slice(0, 200) || data.id;
    const explanation = data.waiting_for && data.waiting_for !== "time" && html`<${Explanation} id=${data.id} />`;
    return html`
      <p class="path"><a href="#/jobs">Jobs</a> / ${data.flow && html`<a href=${`#/jobs/${data.flow}`}>flow ${data.flow.slice(0, 8)}</a> / `}${array && html`<a href=${`#/jobs/${array}`}>${array.slice(0, 8)}</a> / task `}<code>${array ? data.number : data.id}</code></p>
      ${isSweep(data) ? html`<${SweepView} job=${{ ...data, reason: withNames(data.reason, names) }} title=${title} filters=${filters}>${explanation}<//>` : html`
        <div class="title"><h1>${title}</h1>${mayChangeJobOf(spec.submitted_by) && html`<${Actions} job=${data} />`}</div>
        <${StateLine} state=${data.state} reason=${data.reason}><${Reason} job=${data} names=${names} /><//>
        ${tasks ? html`<${TaskBar} tasks=${tasks} />` : html`<${Progress} progress=${data.progress} />`}
        ${array && spec.env?.FLOCKWORK_INPUT && html`<${Input} line=${spec.env.FLOCKWORK_INPUT} />`}
        ${data.steps ? html`<${FlowGraph} flow=${data} />` : explanation}
        ${tasks && !data.steps && html`<${Tasks} array=${data.id} title=${spec.schedule ? "Runs" : "Tasks"} filters=${filters} />`}`}
      ${(spec.files_out || spec.sync) && data.attempts.length > 0 && !data.removed && ENDED.includes(data.state) && html`<${Files} job=${data} />`}
      ${data.attempts.length > 0 && html`<${Panel} title="Attempts" aside=${html`<span class="legend"><span><i class="swatch waited"></i> waited</span></span>`}><${Attempts} job=${data} /><//>
        ${data.attempts.filter((attempt) => attempt.phase === "running" && !spec.handler).map((attempt) =>
          html`<${UseOfAttempt} key=${`${attempt.number}${attempt.node}`} job=${data} attempt=${attempt} />`)}
        <${Log} id=${data.id} name=${nameOf(data)} />`}
      <${Panel} title="Details"><dl class="details">
        ${script ? html`<dt>script</dt><dd><${Command} text=${script} /></dd>` : command && html`<dt>command</dt><dd><${Command} text=${command} /></dd>`}
        ${data.next_runs && html`<dt>next runs</dt><dd>${data.next_runs.map(moment).join(", ")}</dd>`}
        ${spec.after && html`<dt>starts when</dt><dd><${After} after=${spec.after} names=${names} /></dd>`}
        ${spec.queue && html`<dt>queue</dt><dd><${QueueLine} queue=${spec.queue} /></dd>`}
        <dt>submitted</dt><dd>${moment(data.submitted_at)}${data.spec.submitted_by && ` by ${data.spec.submitted_by}`}</dd>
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
