// Reads the state of the cluster from the node that served this page, and keeps it up to date.
//
// - An event only says that something changed. The page then reads the state again, and never changes it by itself.
// - Each address is read at most once a second, and only while a view shows it.
// - A browser has six connections to a host, for all its tabs. So only the tab that was used last holds streams. Other visible
//   tabs ask again and again, and hidden ones read nothing.
import { useEffect, useState } from "./vendor/preact-htm.js";

const MIN_INTERVAL_MS = 1_000;
export const RECONNECT_DELAY_MS = 2_000;
/** A frozen node refuses no request, so only its silence shows. */
const MAX_SILENCE_MS = 10_000;
/** With these statuses a proxy says that no node answers. */
const GATEWAY_STATUSES = [502, 504];

/** Returns the URL of a route, relative to the page: a proxy may serve the node below a path. @param {string} path */
export const urlOf = (path) => `.${path}`;

/** An error answer of the node, or a lost connection. */
export class ApiError extends Error {
  constructor(message, { hint = null, status = 0 } = {}) {
    super(message);
    this.hint = hint;
    this.status = status;
  }
}

/**
 * Sends a request and returns the JSON of the answer.
 * @param {string} path
 * @param {{ method?: string, body?: object }} [options]
 */
export async function ask(path, options = {}) {
  return JSON.parse(await send(path, options));
}

/** Returns the path from which a file of a job is read. @param {string} id @param {string} file */
export const filePath = (id, file) => `/v1/jobs/${id}/files/${encodeURIComponent(file)}`;

/** Returns the first `limit` bytes of a response. @param {string} path @param {number} limit @returns {Promise<Uint8Array>} */
export const askForBytes = (path, limit) => send(path, {}, async (answer) => {
  const [reader, bytes] = [answer.body.getReader(), new Uint8Array(limit)];
  let length = 0;
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    bytes.set(part.value.subarray(0, limit - length), length);
    length += part.value.length;
    if (length > limit) await reader.cancel();
  }
  return bytes.subarray(0, length);
});

async function send(path, { method = "GET", body = undefined } = {}, read = (answer) => answer.text()) {
  const headers = { accept: "application/json", "flockwork-packs": "1", ...(body ? { "content-type": "application/json" } : {}) };
  const begun = Date.now();
  const silence = setTimeout(() => lastAnswer <= begun && isLost.set(true), MAX_SILENCE_MS);
  let answer, content;
  try {
    answer = await fetch(urlOf(path), { method, headers, cache: "no-store", body: body && JSON.stringify(body) });
    content = await (answer.ok ? read(answer) : answer.text());
  } catch {
    answer = null;
  }
  clearTimeout(silence);
  isLost.set(!answer || GATEWAY_STATUSES.includes(answer.status));
  if (isLost.value) throw new ApiError("No node answers at this address.");
  lastAnswer = Date.now();
  if (answer.ok) return content;
  // The node has restarted with a new name for its console. It redirects the reloaded page there.
  if (answer.status === 421) location.reload();
  let error = { message: `${answer.status} ${answer.statusText}`, hint: null };
  try {
    error = JSON.parse(content).error ?? error;
  } catch {
    // The answer is not from flockwork, for instance from a proxy in between. Its status is all that is known.
  }
  throw new ApiError(error.message, { hint: error.hint, status: answer.status });
}

/** A truth value that components can follow. */
class Flag {
  value = false;
  #listeners = new Set();

  set(value) {
    this.value = value;
    this.#listeners.forEach((listener) => listener(value));
  }

  /** Returns the value, and renders the component again when it changes. */
  use() {
    const [, setShown] = useState(this.value);
    useEffect(() => {
      this.#listeners.add(setShown);
      setShown(this.value);
      return () => this.#listeners.delete(setShown);
    }, []);
    return this.value;
  }
}

const isLost = new Flag();
const mayStream = new Flag();
let lastAnswer = 0;

export const useConnectionLost = () => isLost.use();
export const useMayStream = () => mayStream.use();

// All addresses that the visible view shows.
const readers = new Set();

/** Calls `load` for JSON text again and again, and passes each new answer on. */
class Reader {
  constructor(load, interval, minInterval, update) {
    Object.assign(this, { load, interval, minInterval, update, text: null, timer: null, isReading: false, isWanted: false, readAt: 0 });
    readers.add(this);
    this.readSoon();
  }

  // At most one request runs, and at most one waits. So a burst of events causes no burst of requests.
  readSoon(delay = Math.max(0, this.readAt + (this.text === null ? MIN_INTERVAL_MS : this.minInterval) - Date.now())) {
    if (document.hidden || !readers.has(this)) return;
    if (this.isReading) {
      this.isWanted = true;
      return;
    }
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.read(), delay);
  }

  async read() {
    this.isReading = true;
    this.readAt = Date.now();
    let outcome = null;
    try {
      const text = await this.load();
      if (text !== this.text) outcome = { data: JSON.parse(text), error: null };
      this.text = text;
    } catch (error) {
      outcome = { error };
      this.text = null;
    }
    this.isReading = false;
    if (!readers.has(this)) return;
    if (outcome) this.update(outcome);
    const wasWanted = this.isWanted;
    this.isWanted = false;
    this.readSoon(wasWanted ? undefined : isLost.value ? RECONNECT_DELAY_MS : this.interval);
  }

  stop() {
    readers.delete(this);
    clearTimeout(this.timer);
  }
}

/** Reads everything visible again. */
export const refresh = () => readers.forEach((reader) => reader.readSoon());

/**
 * Returns the latest answer for `path`, and renders the component again when it changes. After an error, the last data
 * stays. Data for another `key` stay until the first answer for the new one.
 * @param {string | (() => string)} path a function is called before each request, for instance to add the time
 * @param {number} [interval] longest time between two reads, in milliseconds
 * @param {string | number} [key] must be given if `path` is a function, and change with its result
 * @returns {{ data: any, error: ApiError | null }}
 */
export function useData(path, interval = 10_000, key = String(path)) {
  return useReader(() => send(typeof path === "function" ? path() : path), interval, key);
}

/**
 * Like `useData`, for data that take several requests. After a slow round, the next one waits as long as that round took.
 * @param {() => Promise<any>} load
 * @param {number} interval
 * @param {string} key
 * @returns {{ data: any, error: ApiError | null }}
 */
export function useRepeated(load, interval, key) {
  let pause = null;
  return useReader(async () => {
    await pause;
    const begun = Date.now();
    const data = await load();
    pause = new Promise((resolve) => setTimeout(resolve, Date.now() - begun));
    return JSON.stringify(data ?? null);
  }, interval, key);
}

/** Like `useData`, for a costly route: events cause no earlier read. @param {string} path @param {number} interval */
export const usePolled = (path, interval) => useReader(() => send(path), interval, path, interval);

function useReader(load, interval, key, minInterval = MIN_INTERVAL_MS) {
  const [state, setState] = useState({ data: null, error: null });
  useEffect(() => {
    const reader = new Reader(load, interval, minInterval, (outcome) => setState((old) => ({ ...old, ...outcome })));
    return () => reader.stop();
  }, [key, interval]);
  return state;
}

let events = null;

function listen() {
  events?.close();
  events = null;
  if (!mayStream.value) return;
  events = new EventSource(urlOf("/v1/events?summary=true"));
  events.addEventListener("open", refresh);
  events.addEventListener("changes", refresh);
  events.addEventListener("lagged", refresh);
  events.addEventListener("error", () => {
    refresh(); // finds out whether the node answers
    if (events?.readyState === EventSource.CLOSED) setTimeout(listen, RECONNECT_DELAY_MS);
  });
}

/** Begins to follow the cluster. The page calls this once. */
export function start() {
  const otherTabs = new BroadcastChannel("streams");
  const hold = (holds) => {
    if (holds) otherTabs.postMessage("taken");
    if (holds === mayStream.value) return;
    mayStream.set(holds);
    listen();
  };
  otherTabs.addEventListener("message", () => hold(false));
  document.addEventListener("visibilitychange", () => hold(!document.hidden));
  addEventListener("focus", () => hold(!document.hidden));
  hold(!document.hidden);
  setInterval(() => mayStream.value || refresh(), RECONNECT_DELAY_MS);
}
