// `Sweep` finds the job that counts for each task of an array or group, for the page of a sweep.
//
// - The node says which run counts for a retried task. The page only follows the states of the runs.
// - Rows appear while the lists are read. A failure appears only when its retries are known.
import { ask } from "../api.js";
import { hasEnded, listAll, nullIfMissing, RetryIndex } from "../lists.js";
import { ArrayTasks } from "./array.js";

/** @typedef {import("../lists.js").Job} Job */
/** @typedef {import("./array.js").Task} Task */

const readJob = (id) => ask(`/v1/jobs/${id}`).catch(nullIfMissing);

/** The retry of one task. It has the interface of `ArrayTasks`. */
class SingleRetry {
  /** @param {Job} job @param {Task} old */
  constructor(job, { number, inputs }) {
    this.job = job;
    this.tasks = new Map([[number, { number, inputs, source: job.id, state: job.state, job }]]);
  }

  async update() {
    if (hasEnded(this.job)) return;
    this.job = await ask(`/v1/jobs/${this.job.id}`);
    this.tasks.forEach((task) => Object.assign(task, { job: this.job, state: this.job.state }));
  }
}

export class Sweep {
  /** @type {Map<string, ArrayTasks>} The first array, or the arrays of its group. */
  arrays = new Map();
  /** @type {Map<string, ArrayTasks | SingleRetry>} */
  retries = new Map();
  /** @type {Job | null} The oldest stored array that the named one retries, or else the named one. */
  first = null;
  /** Whether all states and retries were read once. */
  isMerged = false;
  /** No further array of a group is read beyond this number of tasks, because each task takes memory. */
  maxTasks = 100_000;
  omittedArrays = 0;
  #named;
  #index = new RetryIndex();
  #updating = null;
  /** @type {Map<number, string>} For the tasks of retried arrays, the array or the single job whose run counts. */
  #sources = new Map();
  /** @type {Map<number, string>} For each task, the oldest job of the sweep that was sent the same files. */
  #codes = new Map();
  /** @type {Map<string, string>} For each first array, the states of its retries when `#sources` was read. */
  #statesAtRead = new Map();

  /** @param {Job} named any array of the sweep */
  constructor(named) {
    this.#named = named;
  }

  /** The arrays and their retries. @returns {Job[]} */
  get jobs() {
    return [...this.arrays.values(), ...this.retries.values()].map(({ job }) => job);
  }

  /** Empty while the sweep has no retries, or the node has not told. @param {Task} task @returns {string} */
  codeOf({ number }) {
    return this.#codes.get(number) ?? "";
  }

  /** Takes over whether an array is paused, which its tasks do not show. @param {Job} job */
  note({ id, paused }) {
    const part = this.arrays.get(id) ?? this.retries.get(id);
    if (part) part.job.paused = paused;
  }

  /** Returns the tasks that count, in the order of their numbers. @returns {Task[]} */
  tasks() {
    const counted = new Map();
    for (const { tasks } of this.arrays.values()) tasks.forEach((task, number) => counted.set(number, task));
    for (const [id, { tasks }] of this.retries) tasks.forEach((task, number) => this.#sources.get(number) === id && counted.set(number, task));
    const isUnsure = (task) => !this.isMerged && (task.state === "failed" || task.state === "cancelled");
    return [...counted.values()].map((task) => (isUnsure(task) ? { ...task, state: null, job: null } : task)).sort((a, b) => a.number - b.number);
  }

  /** Reads the changes. @param {number} now the time of the node @param {() => void} onProgress @returns {Promise<void>} */
  update(now, onProgress) {
    this.#updating ??= this.#read(now, onProgress).finally(() => { this.#updating = null; });
    return this.#updating;
  }

  async #read(now, onProgress) {
    if (!this.first) await this.#findFirst();
    onProgress();
    for (const part of [...this.arrays.values(), ...this.retries.values()]) await part.update(onProgress);
    if (this.first.group) await this.#addGroup(onProgress);
    await this.#addRetries(now, onProgress);
    await this.#readSources();
    this.isMerged = true;
    onProgress();
  }

  /** Asks the node only after a retry has begun, ended or lost a task, because the response has all rows. */
  async #readSources() {
    const stateOf = ({ job, tasks }) => [job.id, job.state, [...tasks.values()].filter((task) => hasEnded(task) && task.state !== "succeeded").length];
    for (const [id, array] of this.arrays) {
      const states = [...this.retries.values()].filter(({ tasks }) => array.tasks.has(tasks.keys().next().value)).map(stateOf).join();
      if (!this.retries.size || states === this.#statesAtRead.get(id)) continue;
      for (const { number, source, code } of (await ask(`/v1/jobs/${id}/rows`)).rows) {
        this.#sources.set(number, source);
        this.#codes.set(number, code);
      }
      this.#statesAtRead.set(id, states);
    }
  }

  async #findFirst() {
    let job = this.#named;
    while (job.retry_of) {
      const earlier = await readJob(job.retry_of);
      if (!earlier) break;
      this.retries.set(job.id, new ArrayTasks(job));
      job = earlier;
    }
    this.arrays.set(job.id, new ArrayTasks(job));
    this.first = job;
  }

  async #addGroup(onProgress) {
    const members = (await listAll({ group: this.first.group })).reverse();
    const ids = new Set(members.map(({ id }) => id));
    let omitted = 0;
    for (const { id } of members.filter((job) => !this.arrays.has(job.id) && !ids.has(job.retry_of))) {
      if ([...this.arrays.values()].reduce((sum, { tasks }) => sum + tasks.size, 0) >= this.maxTasks) {
        omitted += 1;
        continue;
      }
      const job = await readJob(id);
      if (!job?.spec.array) continue;
      this.isMerged = false;
      this.arrays.set(id, new ArrayTasks(job));
      await this.arrays.get(id).update(onProgress);
    }
    this.omittedArrays = omitted;
  }

  async #addRetries(now, onProgress) {
    const since = Math.min(...[...this.arrays.values()].map(({ job }) => Date.parse(job.submitted_at)));
    const known = new Map();
    const note = ({ job, tasks }) => {
      known.set(job.id, null);
      tasks.forEach((task) => task.job && known.set(task.job.id, task));
    };
    [...this.arrays.values(), ...this.retries.values()].forEach(note);
    for (const { id, retry_of: old } of await this.#index.since(since, now)) {
      const job = known.has(old) && !known.has(id) && await readJob(id);
      if (!job) continue;
      const retry = job.spec.array ? new ArrayTasks(job) : new SingleRetry(job, known.get(old));
      await retry.update(onProgress);
      this.retries.set(id, retry);
      note(retry);
    }
  }
}
