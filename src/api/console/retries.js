// Gives jobs the states that they have after their retries, for lists, flows and the page of a job. The node decides.
import { ask } from "./api.js";
import { count, counted, shortId } from "./format.js";
import { hasEnded, nullIfMissing } from "./lists.js";

/** @typedef {import("./lists.js").Job} Job */

const IDS_PER_REQUEST = 200;

/** Describes the tasks of an array with retries. @param {Record<string, number>} tasks by state @param {number} retried */
export function reasonOfTasks({ succeeded, failed, cancelled, running, pending }, retried) {
  const others = [[failed, "failed"], [cancelled, "cancelled"], [running, "running"], [pending, "waiting"]];
  return `${count(succeeded)} of ${counted(succeeded + failed + cancelled + running + pending, "task")} succeeded`
    + others.map(([number, word]) => (number ? `, ${count(number)} ${word}` : "")).join("") + (retried ? `; ${count(retried)} retried` : "");
}

/**
 * Replaces `state`, `reason` and `tasks` of the jobs that have retries. `own` is then the job as it is stored, and `run` the
 * retry that counts for a single job.
 * @param {Job[]} jobs
 * @returns {Promise<Job[]>}
 */
export async function afterRetries(jobs) {
  const ids = jobs.filter((job) => hasEnded(job) || job.retry_of).map(({ id }) => id);
  const found = {};
  for (let at = 0; at < ids.length; at += IDS_PER_REQUEST) {
    Object.assign(found, await ask(`/v1/retries?jobs=${ids.slice(at, at + IDS_PER_REQUEST)}`).catch(nullIfMissing));
  }
  return jobs.map((job) => {
    if (!found[job.id]) return job;
    const { state, run, tasks, retried } = found[job.id];
    const reason = tasks ? reasonOfTasks(tasks, retried) : `${state} in its retry ${shortId(run)}; this run: ${job.reason ?? job.state}`;
    return { ...job, own: job, state, reason, run, tasks, progress: undefined };
  });
}

/** A job that has itself succeeded can run once more. One that a retry has repaired cannot. @param {Job} job */
export const isRetryable = (job) => hasEnded(job) && !(job.own && job.state === "succeeded") && !job.spec?.terminal;
