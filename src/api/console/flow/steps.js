// `FlowSteps` follows the states of the steps of one flow, with the first failed task and the reused tasks of each array.
import { ask } from "../api.js";
import { hasEnded, listAll, pagesOf } from "../lists.js";
import { afterRetries } from "../retries.js";

/** @typedef {import("../lists.js").Job} Job */
/** @typedef {{ failedTask?: string, reusedTasks?: number }} Details */

/** One update reads the tasks of so many arrays, so that the states of a large flow appear at once. */
const MAX_ARRAYS_PER_UPDATE = 20;

export class FlowSteps {
  /** @type {Map<string, Details>} */
  #details = new Map();
  #id;
  #cached;

  /** @param {Job} flow */
  constructor(flow) {
    this.#id = flow.id;
    this.#cached = new Set(flow.steps.filter((_, at) => flow.spec.steps[at].spec.cache).map(({ id }) => id));
  }

  /** Returns the steps that exist and are in reach, by id and after their retries. @returns {Promise<Record<string, Job & Details>>} */
  async read() {
    const steps = await afterRetries(await listAll({ array: this.#id }));
    const detailsOf = ({ id }) => this.#details.get(id) ?? this.#details.set(id, {}).get(id);
    const failed = steps.filter((step) => step.tasks?.failed > 0 && !step.own && !detailsOf(step).failedTask);
    for (const step of failed.slice(0, MAX_ARRAYS_PER_UPDATE)) {
      detailsOf(step).failedTask = (await ask(`/v1/jobs?array=${step.id}&state=failed&fields=row&limit=1`)).jobs[0]?.id;
    }
    const uncounted = steps.filter((step) => step.tasks && hasEnded(step) && this.#cached.has(step.id) && detailsOf(step).reusedTasks === undefined);
    for (const step of uncounted.slice(0, MAX_ARRAYS_PER_UPDATE)) detailsOf(step).reusedTasks = await countReused(step.id);
    return Object.fromEntries(steps.map((step) => [step.id, step.own ? { ...step, node: null, started_at: null } : { ...step, ...detailsOf(step) }]));
  }
}

/** @param {string} array @returns {Promise<number | undefined>} nothing if some tasks are out of reach */
async function countReused(array) {
  let reused = 0;
  for await (const { jobs, partial } of pagesOf({ array })) {
    if (partial) return undefined;
    reused += jobs.filter((task) => task.reused_from).length;
  }
  return reused;
}
