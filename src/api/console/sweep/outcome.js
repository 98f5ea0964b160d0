// Reads the result and the run time of an ended task, by the rules of `src/cli/jobs/results.rs`.
import { ask, askForBytes, filePath } from "../api.js";
import { nullIfMissing } from "../lists.js";
import { readJson, resultCells } from "./cells.js";

/** @typedef {import("../lists.js").Job} Job */
/**
 * @typedef {object} Outcome
 * @property {import("./cells.js").Cells} [results]
 * @property {string} [gap] why there are no results, as it follows the word "tasks"
 * @property {string} [seconds]
 * @property {string} [reason] why the job is in its state
 */

/** A larger result is no row of a table. */
const MAX_RESULT_BYTES = 1 << 20;
export const NO_RESULT = "without a result or a JSON file of --out";

/** @param {string} path @param {number} size @returns {Promise<{ text?: string, gap?: string }>} */
async function readText(path, size) {
  if (size > MAX_RESULT_BYTES) return { gap: "with a result of more than 1 MiB" };
  const bytes = await askForBytes(path, size).catch(nullIfMissing);
  if (!bytes) return { gap: NO_RESULT };
  try {
    return { text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes) };
  } catch {
    return { gap: "with a result that is no text" };
  }
}

/** Reads the result of a job, or else its one JSON file. @param {Job} job @returns {Promise<{ text?: string, gap?: string }>} */
async function findResult(job) {
  const isStale = job.state === "succeeded" && job.attempts.find(({ number }) => number === job.result_attempt)?.phase === "failed";
  if (job.result_bytes != null && !isStale) {
    return typeof job.result === "string" ? { text: job.result } : readText(`/v1/jobs/${job.id}/result`, job.result_bytes);
  }
  if (!job.spec.files_out || !job.attempts.length) return { gap: NO_RESULT };
  if (job.removed) return { gap: "whose files were removed" };
  const files = (await ask(`/v1/jobs/${job.id}/files`)).files.filter(({ path }) => path.toLowerCase().endsWith(".json"));
  if (files.length !== 1) return { gap: files.length ? "with several JSON files, of which none counts" : NO_RESULT };
  const found = await readText(filePath(job.id, files[0].path), files[0].size);
  return found.gap || readJson(found.text) ? found : { gap: "with a JSON file that is invalid" };
}

/** @param {Job} known the whole job, or its row in a list @returns {Promise<Outcome>} */
export async function readOutcome(known) {
  const job = known.spec ? known : await ask(`/v1/jobs/${known.id}`).catch(nullIfMissing);
  if (!job) return { gap: "that have expired" };
  const attempt = job.attempts.find(({ phase }) => phase === "succeeded") ?? job.attempts.at(-1);
  const ms = Math.max(Date.parse(attempt?.ended_at) - Date.parse(attempt?.started_at), 0);
  const { text, gap } = await findResult(job);
  return { results: gap ? undefined : resultCells(text), gap, seconds: ms >= 0 ? (ms / 1_000).toFixed(3) : "", reason: job.reason };
}
