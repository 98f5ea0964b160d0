// `ArrayTasks` follows the states of the tasks of one array, for the page of a sweep.
//
// - An array creates its tasks in the order of their numbers. So an update continues the list at its last page.
//   Tasks that require different nodes come out of order, so the page before the first missing task counts as the last.
// - Before that page, only the tasks that have not ended are read again.
import { ApiError, ask } from "../api.js";
import { hasEnded, listAll, nullIfMissing, pagesOf } from "../lists.js";
import { inputCells } from "./cells.js";

/** @typedef {import("../lists.js").Job} Job */
/**
 * @typedef {object} Task
 * @property {number} number
 * @property {string} source ID of its array, or its own if it was retried alone
 * @property {import("./cells.js").Cells} inputs
 * @property {string | null} state null until it is read
 * @property {Job | null} job null if the task was not created, or has expired
 * @property {import("./outcome.js").Outcome} [outcome] present once the ended job was read
 */

/** Returns the numbers of the tasks in ascending order. @param {{ range?: string, lines?: string[] }} array @returns {number[]} */
export function numbersOf({ range, lines }) {
  const numbers = new Set();
  for (const part of (range ?? `1-${lines.length}`).split(",")) {
    const [first, last = first, step = 1] = part.split(/[-:]/).map(Number);
    for (let number = first; number <= last; number += step) numbers.add(number);
  }
  return [...numbers].sort((a, b) => a - b);
}

export class ArrayTasks {
  #cursor = null;
  #isComplete = false;

  /** @param {Job} job the array, with its lines */
  constructor(job) {
    const { array } = job.spec;
    this.job = job;
    /** @type {Map<number, Task>} */
    this.tasks = new Map(numbersOf(array).map((number, at) =>
      [number, { number, source: job.id, inputs: inputCells(array.lines?.[at]), state: null, job: null }]));
  }

  /** Reads the changes. @param {() => void} onPage is called after each page of the list */
  async update(onPage) {
    if (this.#isComplete) return;
    const tasks = [...this.tasks.values()];
    const isOpen = (task) => task.job && !hasEnded(task);
    await this.#readChanges(new Set(tasks.filter(isOpen)), onPage);
    if (!hasEnded(this.job) && !tasks.some(isOpen)) {
      this.job = await ask(`/v1/jobs/${this.job.id}`);
      // A task may have been created out of order, or since the list was read.
      if (hasEnded(this.job) && tasks.some((task) => !task.job)) {
        this.#cursor = null;
        await this.#readChanges(new Set(), onPage);
      }
    }
    // A task of an array that has succeeded can expire before the array.
    const uncreated = !hasEnded(this.job) ? "pending" : this.job.tasks?.succeeded === tasks.length ? "succeeded" : "cancelled";
    for (const task of tasks) if (!task.job) task.state = uncreated;
    this.#isComplete = hasEnded(this.job) && !tasks.some(isOpen);
  }

  /** @param {Set<Task>} open the tasks whose jobs had not ended @param {() => void} onPage */
  async #readChanges(open, onPage) {
    const array = this.job.id;
    const note = (job) => open.delete(Object.assign(this.tasks.get(job.number), { job, state: job.state }));
    for await (const page of pagesOf({ array, limit: open.size && !this.job.spec.require ? 100 : 1_000 }, this.#cursor)) {
      if (page.partial) throw new ApiError(`No node answered for some tasks of ${array}.`);
      page.jobs.forEach(note);
      const hasGap = [...this.tasks.values()].find((task) => !task.job)?.number < page.jobs.at(-1)?.number;
      if (!hasGap) this.#cursor = page.next_cursor ?? this.#cursor;
      onPage();
    }
    for (const state of ["pending", "running"]) if (open.size) (await listAll({ array, state })).forEach(note);
    for (const task of open) {
      task.job = await ask(`/v1/jobs/${task.job.id}`).catch(nullIfMissing);
      if (task.job) note(task.job);
      onPage();
    }
  }
}
