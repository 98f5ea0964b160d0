// Small components that several views use.
import { html, useEffect, useRef, useState } from "./vendor/preact-htm.js";
import { count, moment, shortId, size } from "./format.js";

// Colour is never the only sign, so each state also has its own symbol.
export const SYMBOLS = {
  pending: "○", running: "▸", succeeded: "✓", failed: "✕", cancelled: "–",
  claimed: "○", lost: "⤳", returned: "↩", stopped: "–",
  alive: "●", suspect: "?", draining: "◐", down: "✕", left: "–",
  equal: "=", behind: "<", concurrent: "∥", missing: "✕", unknown: "?",
};
export const TONES = {
  pending: "warn", running: "busy", succeeded: "good", failed: "bad", cancelled: "quiet",
  claimed: "busy", lost: "warn", returned: "quiet", stopped: "quiet",
  alive: "good", suspect: "warn", draining: "warn", down: "bad", left: "quiet",
  equal: "good", behind: "warn", concurrent: "warn", missing: "warn", unknown: "bad",
  converged: "good", converging: "warn", split: "bad", stuck: "bad",
};

/** Shows the state of a job, an attempt or a node. */
export const Badge = ({ state }) =>
  html`<span class="badge" data-tone=${TONES[state] ?? "quiet"}><span aria-hidden="true">${SYMBOLS[state] ?? "•"}</span> ${state}</span>`;

/**
 * The line below the title of a job. If the reason names the state, only the symbol of the state precedes it.
 * @param {{ state: string, reason: string, children?: any }} props `children` are shown in place of the reason.
 */
export function StateLine({ state, reason, children = reason }) {
  // Further on, other states can belong to some tasks only, as in `3 of 4 tasks succeeded, 1 failed`.
  const namesState = state === "succeeded" ? reason.includes(state) : reason.startsWith(state);
  const symbol = html`<span class="badge" data-tone=${TONES[state]} role="img" aria-label=${state}>${SYMBOLS[state]}</span>`;
  return html`<p class="reason" data-state=${state}>${namesState ? symbol : html`<${Badge} state=${state} />${reason && ":"}`} ${children}</p>`;
}

/** Shows an error answer, with the advice of the node. */
export const Problem = ({ error }) =>
  error && html`<p class="problem" role="alert">${error.message}${error.hint && html` <span class="quiet">${error.hint}</span>`}</p>`;

/** Shows the latest data, and says so if they are still missing. */
export function Loaded({ from, children }) {
  return html`<${Problem} error=${from.error} />${from.data ? children(from.data) : !from.error && html`<p class="loading">Loading…</p>`}`;
}

/** A titled box. `aside` stands to the right of the title. */
export const Panel = ({ title, aside, id, children }) => html`
  <section class="panel" id=${id} aria-label=${title}>
    <header><h2>${title}</h2>${aside}</header>
    ${children}
  </section>`;

/** Shows the progress that a job reported. */
export const Progress = ({ progress }) => progress && html`
  <span class="progress">
    <progress max="1" value=${progress.fraction} aria-label="progress"></progress>
    ${" "}${Math.floor(progress.fraction * 100)} % ${progress.message}
  </span>`;

/** Shows the tasks of an array by state, as parts of a bar. The reason of the job has the numbers as text. */
export function TaskBar({ tasks }) {
  const parts = ["succeeded", "failed", "cancelled", "running"].map((state) => ({ state, number: tasks[state] }));
  const total = Math.max(parts.reduce((sum, part) => sum + part.number, tasks.pending), 1);
  let x = 0;
  return html`<svg class="tasks" viewBox="0 0 100 10" preserveAspectRatio="none" aria-hidden="true">
    <rect class="room" width="100" height="10"><title>${count(tasks.pending)} waiting</title></rect>
    ${parts.map(({ state, number }) => {
      const rect = html`<g class="bar" data-phase=${state} key=${state}><rect x=${x} width=${(number / total) * 100} height="10" /><title>${count(number)} ${state}</title></g>`;
      x += (number / total) * 100;
      return rect;
    })}</svg>`;
}

export const checkpointText = ({ saved_at: savedAt, size: length, attempt }) =>
  `${size(length)}, saved at ${moment(savedAt)} by attempt ${attempt}`;

/** Shows a command with a button that copies it. */
export function Command({ text }) {
  const [copied, setCopied] = useState(false);
  const code = useRef(null);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(true);
      setTimeout(() => setCopied(false), 2_000);
    } catch {
      // Browsers allow this only on secure pages. The user can then copy the selected text.
      getSelection()?.selectAllChildren(code.current);
    }
  };
  return html`<span class="command"><code ref=${code}>${text}</code>
    <button type="button" onClick=${copy} aria-label=${`Copy: ${text}`}>${copied ? "copied" : "copy"}</button></span>`;
}

/** Asks before an action that cannot be undone. `children` say what will happen, and `outdated` why it no longer can. */
export function Confirm({ title, action, outdated, onConfirm, onClose, children }) {
  const dialog = useRef(null);
  const [error, setError] = useState(null);
  const [isBusy, setBusy] = useState(false);
  useEffect(() => dialog.current.showModal(), []);
  const confirm = async () => {
    setBusy(true);
    try {
      await onConfirm();
      dialog.current?.close();
    } catch (reason) {
      setError(reason);
      setBusy(false);
    }
  };
  return html`
    <dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
      <h2>${title}</h2>
      ${outdated && !isBusy ? html`<p class="notice" role="alert">${outdated}</p>` : children}
      <${Problem} error=${error} />
      <p class="actions">
        ${action && html`<button type="button" class="primary" disabled=${isBusy || Boolean(outdated)} onClick=${confirm}>${action}</button>`}
        <button type="button" onClick=${() => dialog.current.close()}>${action && !outdated ? "Not now" : "Close"}</button>
      </p>
    </dialog>`;
}

/** Links to a job by its title or the first digits of its id. */
export const JobLink = ({ id, children }) => html`<a href=${`#/jobs/${id}`}>${children ?? html`<code>${shortId(id)}</code>`}</a>`;

/** Returns the width of an element in pixels, and a reference for it. */
export function useWidth() {
  const element = useRef(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.floor(entry.contentRect.width)));
    observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return [width, element];
}

/** Renders the component again every `interval` milliseconds, so that durations grow. */
export function useTicks(interval) {
  const [, setTicks] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setTicks((ticks) => ticks + 1), interval);
    return () => clearInterval(timer);
  }, [interval]);
}
