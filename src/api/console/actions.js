// The buttons that change jobs, for all views.
//
// - A dialog keeps the verb and the jobs with which it was opened. If they no longer fit, it says so and does nothing.
// - The node says what a retry runs. The dialog shows that plan, and carries it out only if it is still the same.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { ask, refresh } from "./api.js";
import { counted, shortId } from "./format.js";
import { hasEnded } from "./lists.js";
import { Command, Confirm, JobLink, Loaded, Problem } from "./parts.js";

/** @typedef {import("./lists.js").Job} Job */
/** @typedef {{ noun: string, asked: Job[], onClose: () => void, onDone: (ids: string[]) => void }} Question */

const MAX_LISTED = 10;
const PROJECT = "./";

/** Returns the ids in the response. @param {string} verb @param {Job[]} jobs @param {object} [more] */
async function change(verb, jobs, more = {}) {
  const answer = await ask(`/v1/jobs/${verb}`, { method: "POST", body: { jobs: jobs.map(({ id }) => id), ...more } });
  refresh();
  const refused = answer.jobs.filter((job) => job.error);
  if (!refused.length) return answer.jobs.map(({ id }) => id);
  const [{ error }] = refused;
  throw jobs.length === 1 ? error : { ...error, message: `${refused.length} of ${jobs.length} jobs were refused: ${error.message}` };
}

/** @param {Question & { open: Job[] }} props */
function Cancel({ noun, asked, open, onClose, onDone }) {
  const ids = new Set(open.map(({ id }) => id));
  const left = asked.filter(({ id }) => ids.has(id));
  return html`<${Confirm} title=${`Cancel ${noun}?`} action=${asked.length > 1 ? "Cancel them" : "Cancel it"} onClose=${onClose}
      outdated=${!left.length && `${asked.length > 1 ? "They have" : "It has"} ended meanwhile.`} onConfirm=${() => change("cancel", left).then(() => onDone([]))}>
    <p>Running attempts are stopped.</p><//>`;
}

/** An array and its retry have the same plan, which counts once. @param {Job[]} asked */
async function readPlan(asked) {
  const plans = [];
  for (const { id } of asked) plans.push(await ask(`/v1/jobs/${id}/retry`));
  const jobs = new Map(plans.flatMap((plan) => plan.jobs).map((job) => [job.id, job]));
  return { jobs: [...jobs.values()], flow: plans.some(({ flow }) => flow) };
}

/** Says that the retry gets old files, and how to send the current ones. @param {{ jobs: Job[], id: string }} props */
function OldFiles({ jobs, id }) {
  const paths = [...new Set(jobs.flatMap((job) => job.files_in))];
  if (!paths.length) return null;
  const isSynced = jobs.some(({ sync }) => sync);
  const names = paths.slice(0, MAX_LISTED).map((path) => (path !== PROJECT ? path : isSynced ? "the directory" : "the project"));
  const option = !paths.includes(PROJECT) ? "--in PATH" : isSynced ? "--sync --wait" : "--project";
  return html`<p class="notice">The retry uses the old copy of <b>${names.join(", ")}${paths.length > names.length && ", …"}</b>, without your later changes.
    ${isSynced && " Its results do not return to your directory by themselves."} To send the current files: <${Command} text=${`flockwork retry ${id} ${option}`} /></p>`;
}

/** @param {Question} props */
function Retry({ noun, asked, onClose, onDone }) {
  const [plan, setPlan] = useState({});
  useEffect(() => {
    readPlan(asked).then((data) => setPlan({ data }), (error) => setPlan({ error }));
  }, []);
  const retry = async () => {
    const { jobs, flow } = plan.data;
    if (JSON.stringify(await readPlan(asked)) !== JSON.stringify(plan.data)) throw new Error("There is a newer retry, so nothing was submitted. Close this question, and ask again.");
    onDone(await change("retry", jobs, { flow }));
  };
  const jobs = plan.data?.jobs ?? [];
  const action = jobs.some((job) => job.files_in.length) ? "Retry with the old files" : asked.length > 1 ? "Retry them" : "Retry it";
  return html`<${Confirm} title=${`Retry ${noun}?`} action=${jobs.length > 0 && action} onConfirm=${retry} onClose=${onClose}><${Loaded} from=${plan}>${({ flow }) => (jobs.length ? html`
    <p>${jobs.length > 1 ? "These run" : "This runs"} again, from the beginning. Of an array with failures, only the tasks without a success do.</p>
    <ul>${jobs.slice(0, MAX_LISTED).map(({ id, title }) => html`<li key=${id}><${JobLink} id=${id}>${title.slice(0, 120)}<//></li>`)}
      ${jobs.length > MAX_LISTED && html`<li>and ${counted(jobs.length - MAX_LISTED, "more job")}</li>`}</ul>
    ${!flow && asked.some((job) => job.flow) && html`<p class="notice">A single step runs without the steps after it. To continue a flow, retry it on its own page.</p>`}
    <${OldFiles} jobs=${jobs} id=${flow ? shortId(asked[0].id) : jobs.length > 1 ? "ID" : jobs[0].id} />`
    : html`<p>Nothing can run again now: a retry has succeeded, or has not ended yet.</p>`)}<//><//>`;
}

/**
 * Offers what these jobs allow.
 * @param {object} props
 * @param {Job[]} props.jobs with their own states
 * @param {Job[]} props.retryable
 * @param {string} [props.noun] without it, the buttons and the questions count the jobs
 * @param {(newJobs: string[]) => void} [props.onDone]
 */
export function JobActions({ jobs, retryable, noun, onDone = () => {} }) {
  const [question, setQuestion] = useState(null);
  const [error, setError] = useState(null);
  const open = jobs.filter((job) => !hasEnded(job));
  const button = (verb, Dialog, asked) => asked.length > 0 && html`<button type="button" key=${verb}
    onClick=${() => setQuestion({ Dialog, asked, noun: noun ?? counted(asked.length, "job") })}>${verb}${!noun && ` ${asked.length}`}…</button>`;
  const hold = (label, verb, some) => {
    const send = () => Promise.all(some.map(({ id }) => ask(`/v1/jobs/${id}/${verb}`, { method: "POST" }))).then(() => setError(null), setError).finally(refresh);
    return some.length > 0 && html`<button type="button" key=${verb} onClick=${send}>${label}</button>`;
  };
  return html`<span class="job-actions"><${Problem} error=${error} />
    ${hold("Pause", "pause", open.filter((job) => job.spec?.schedule && !job.paused))}${hold("Resume", "resume", open.filter((job) => job.paused))}
    ${button("Cancel", Cancel, open)}${button("Retry", Retry, retryable)}</span>
    ${question && html`<${question.Dialog} ...${question} open=${open} onClose=${() => setQuestion(null)} onDone=${onDone} />`}`;
}
