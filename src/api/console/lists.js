// Reads lists of jobs that have several pages, for views that need more than the first one.
import { ApiError, ask } from "./api.js";

/** @typedef {Record<string, any>} Job A job or a row of a list, as `/openapi.json` describes them. */

/** A submit reaches the lists within this time, also if the clocks of the nodes differ a little. */
const MAX_SUBMIT_DELAY_MS = 60_000;

/** @param {{ state: string }} job */
export const hasEnded = ({ state }) => state !== "pending" && state !== "running";

/**
 * Yields the pages of a list.
 * @param {Record<string, string | number>} parameters those of `GET /v1/jobs`
 * @param {string | null} [cursor]
 * @returns {AsyncGenerator<{ jobs: Job[], next_cursor: string | null, partial: boolean, missing: string[], absent?: { name: string }[] }>}
 */
export async function* pagesOf(parameters, cursor = null) {
  do {
    const page = await ask(`/v1/jobs?${new URLSearchParams({ fields: "row", limit: 1_000, ...parameters, ...(cursor && { cursor }) })}`);
    yield page;
    cursor = page.next_cursor;
  } while (cursor);
}

/** Returns all jobs of a list. @param {Record<string, string | number>} parameters @returns {Promise<Job[]>} */
export async function listAll(parameters) {
  const jobs = [];
  for await (const page of pagesOf(parameters)) jobs.push(...page.jobs);
  return jobs;
}

/** Turns the error for something that is not stored into `null`, in a `catch`. @param {ApiError} error @returns {null} */
export function nullIfMissing(error) {
  if (error instanceof ApiError && error.status === 404) return null;
  throw error;
}

/** Finds retries. A job does not name its retries, so the index searches the later jobs, and then only the new ones. */
export class RetryIndex {
  /** @type {Map<string, Job>} */
  #retries = new Map();
  #searched = { from: Infinity, to: 0 };

  /**
   * Returns the retries that were submitted from a time on, oldest first. Their states may be outdated.
   * @param {number} from milliseconds since 1970
   * @param {number} now the time of the node
   * @returns {Promise<Job[]>}
   */
  async since(from, now) {
    const isFirst = from < this.#searched.from;
    const oldest = isFirst ? from : this.#searched.to - MAX_SUBMIT_DELAY_MS;
    let isPartial = false;
    for await (const { jobs, partial } of pagesOf({ limit: isFirst ? 1_000 : 100 })) {
      isPartial ||= partial;
      for (const job of jobs) if (job.retry_of) this.#retries.set(job.id, job);
      if (Date.parse(jobs.at(-1)?.submitted_at) < oldest) break;
    }
    if (!isPartial) this.#searched = { from, to: now };
    return [...this.#retries.values()].sort((a, b) => Date.parse(a.submitted_at) - Date.parse(b.submitted_at) || (a.id < b.id ? -1 : 1));
  }
}
