// `useSweep` keeps the tasks of a sweep and their outcomes up to date while a view shows them.
//
// - The outcome of a task is read once, also if the user opens a task and returns.
// - The visible rows come first. The others follow in random order, so that the plot soon has its shape.
import { useEffect, useMemo, useRef, useState } from "../vendor/preact-htm.js";
import { useRepeated } from "../api.js";
import { hasEnded } from "../lists.js";
import { readOutcomes } from "./outcome.js";
import { Sweep } from "./sweep.js";

/** @typedef {import("./array.js").Task} Task */

/** A browser has six connections to a host. The event stream and the lists need the others. */
const MAX_PARALLEL_READS = 2;
const TASKS_PER_READ = 200;
const MIN_RENDER_INTERVAL_MS = 200;
const RENDER_INTERVAL_MS_PER_TASK = 0.04;
const ERROR_DELAY_MS = 2_000;

/** @param {Task} task */
export const lacksOutcome = (task) => task.job !== null && hasEnded(task) && !task.outcome;

class OutcomeQueue {
  /** @type {Task[]} */
  visible = [];
  #waiting = [];
  #requests = 0;
  #reading = new Set();
  #errors = new WeakMap();

  /** @param {() => void} onChange */
  constructor(onChange) {
    this.onChange = onChange;
  }

  /** Replaces the waiting tasks. @param {Task[]} tasks */
  set(tasks) {
    this.#waiting = tasks.filter(lacksOutcome);
    this.fill();
  }

  /** Returns why one of these tasks could not be read. @param {Task[]} tasks @returns {Error | undefined} */
  errorOf(tasks) {
    return this.#errors.get(tasks.find((task) => !task.outcome && this.#errors.has(task)));
  }

  /** Starts further reads. */
  fill() {
    const isDue = (task) => lacksOutcome(task) && !this.#reading.has(task);
    while (this.#requests < MAX_PARALLEL_READS && !document.hidden) {
      const batch = new Set(this.visible.filter((row) => isDue(row) && !this.#errors.has(row)).slice(0, TASKS_PER_READ));
      while (batch.size < TASKS_PER_READ && this.#waiting.length) {
        const [task] = this.#waiting.splice(Math.floor(Math.random() * this.#waiting.length), 1);
        if (isDue(task)) batch.add(task);
      }
      if (!batch.size) return;
      this.#read([...batch]);
    }
  }

  /** @param {Task[]} tasks */
  async #read(tasks) {
    this.#requests += 1;
    tasks.forEach((task) => this.#reading.add(task));
    const outcomes = await readOutcomes(tasks.map(({ job }) => job)).catch((error) => tasks.map(() => error));
    outcomes.forEach((outcome, at) => {
      if (outcome instanceof Error) this.#errors.set(tasks[at], outcome);
      else tasks[at].outcome = outcome;
    });
    if (outcomes.some((outcome) => outcome instanceof Error)) await new Promise((resolve) => setTimeout(resolve, ERROR_DELAY_MS));
    tasks.forEach((task) => this.#reading.delete(task));
    this.#requests -= 1;
    this.onChange();
    this.fill();
  }
}

/** @type {Sweep | null} */
let latest = null;

/**
 * @param {import("../lists.js").Job} job any array of the sweep
 * @returns {{ sweep: Sweep, tasks: Task[], error?: Error, prefer: (visible: Task[]) => void }}
 */
export function useSweep(job) {
  const sweep = useMemo(() => (latest = latest?.jobs.some(({ id }) => id === job.id) ? latest : new Sweep(job)), []);
  const [tasks, setTasks] = useState(() => sweep.tasks());
  const now = useRef(0);
  now.current = Date.parse(job.as_of);
  const showSoon = useMemo(() => {
    let [timer, nextAt] = [null, 0];
    const show = () => {
      const shown = sweep.tasks();
      [timer, nextAt] = [null, Date.now() + Math.max(MIN_RENDER_INTERVAL_MS, shown.length * RENDER_INTERVAL_MS_PER_TASK)];
      setTasks(shown);
    };
    return () => { timer ??= setTimeout(show, Math.max(nextAt - Date.now(), 0)); };
  }, []);
  const queue = useMemo(() => new OutcomeQueue(showSoon), []);
  const onProgress = () => {
    queue.fill();
    showSoon();
  };
  const { error } = useRepeated(() => sweep.update(now.current, onProgress).then(showSoon), 5_000, job.id);
  useEffect(() => queue.set(tasks), [tasks]);
  useEffect(() => () => {
    queue.visible = [];
    queue.set([]);
  }, []);
  return { sweep, tasks, error: error ?? queue.errorOf(tasks), prefer: (visible) => { queue.visible = visible; } };
}
