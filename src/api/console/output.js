// Shows the output of a job while it grows, attempt by attempt, as a terminal would.
//
// - Each request starts anew. The text of an attempt is replaced only by a longer one, because its node may have died.
// - Both sides of a network partition can start an attempt with the same number, so the number and the node identify it.
// - A tab that may hold no stream asks again and again instead.
import { html, useEffect, useMemo, useRef, useState } from "./vendor/preact-htm.js";
import { RECONNECT_DELAY_MS, urlOf, useMayStream } from "./api.js";
import { counted } from "./format.js";
import { hasEnded } from "./lists.js";
import { Command, Panel, Problem } from "./parts.js";

/** @typedef {{ attempt: number, node: string, text: string, bytes: number, isCut: boolean, missing?: string }} Section The output of one attempt. */

const MAX_CHARACTERS = 200_000;
const ESCAPE = String.fromCharCode(27);
const CONTROL_SEQUENCES = new RegExp(`${ESCAPE}\\[[0-?]*[ -/]*[@-~]`, "g");
const ERASE_LINE = new RegExp(`${ESCAPE}\\[[02]?K`);

/** Removes colours, and lets the text after a carriage return overwrite its line. @param {string} text */
const settled = (text) => text.split("\n").map((line) => line.split("\r").reduce((shown, part) => {
  const plain = part.replace(CONTROL_SEQUENCES, "");
  return ERASE_LINE.test(part) ? plain : plain + shown.slice(plain.length);
}, "")).join("\n");

/** Adds a line of the response. @param {Section} section @param {Record<string, any>} line @returns {Section} */
function extended(section, { text, base64, offset, stream, missing }) {
  if (missing) return { ...section, missing };
  const bytes = base64 ? Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)) : new TextEncoder().encode(text);
  const ends = { ...section.ends, [stream]: offset + bytes.length };
  let all = section.text + (text ?? new TextDecoder().decode(bytes));
  // The old states of a progress bar must not push real lines out.
  const lastReturn = all.length > MAX_CHARACTERS ? all.lastIndexOf("\r") : -1;
  if (lastReturn >= 0) all = settled(all.slice(0, lastReturn)) + all.slice(lastReturn);
  const isCut = section.isCut || all.length > MAX_CHARACTERS || offset > (section.ends?.[stream] ?? 0);
  return { ...section, text: all.slice(-MAX_CHARACTERS), ends, bytes: (ends.stdout ?? 0) + (ends.stderr ?? 0), isCut };
}

/** Yields the lines of JSON in a response, as many at a time as have arrived. @param {Response} answer */
async function* linesOf(answer) {
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    yield lines.filter(Boolean).map((line) => JSON.parse(line));
  }
}

/**
 * Reads the output of a job, and keeps its end. It reads again if the number of attempts changes, because an attempt from
 * the other side of a network partition can appear late, and before the one that a stream has reached.
 * @param {string} id @param {number} attempts
 */
function useOutput(id, attempts) {
  const [output, setOutput] = useState({ sections: [], error: null, isOver: false });
  const kept = useRef(new Map());
  const mayStream = useMayStream();
  const isRead = output.isOver && output.attempts === attempts;
  useEffect(() => {
    if (isRead) return undefined;
    const reading = new AbortController();
    /** Returns whether the job has ended, and all output was read. */
    const read = async (follows) => {
      const url = urlOf(`/v1/jobs/${id}/logs?attempt=all&last_bytes=${MAX_CHARACTERS}${follows ? "&follow" : ""}`);
      const answer = await fetch(url, { signal: reading.signal, headers: { accept: "application/x-ndjson" }, cache: "no-store" });
      if (!answer.ok) {
        const { error } = await answer.json().catch(() => ({ error: { message: `${answer.status} ${answer.statusText}` } }));
        throw { ...error, isFinal: answer.status < 500 && answer.status !== 429 };
      }
      const fresh = new Map();
      let isOver = false;
      for await (const lines of linesOf(answer)) {
        for (const line of lines.filter(({ attempt }) => attempt !== undefined)) {
          const key = `${line.attempt} ${line.node}`;
          const section = extended(fresh.get(key) ?? { attempt: line.attempt, node: line.node, text: "", bytes: 0, isCut: false }, line);
          const old = kept.current.get(key);
          const isBetter = !old || section.bytes > old.bytes || (section.bytes === old.bytes && section.text.length >= old.text.length);
          fresh.set(key, section);
          kept.current.set(key, isBetter ? section : { ...old, missing: section.missing ?? old.missing });
        }
        // Older attempts give way to newer ones.
        const sections = [...kept.current].sort(([, a], [, b]) => a.attempt - b.attempt);
        let room = 2 * MAX_CHARACTERS;
        for (const [, section] of sections.toReversed()) {
          room -= section.text.length;
          if (room < 0) Object.assign(section, { text: "", isCut: true });
        }
        const last = lines.at(-1) ?? {};
        isOver ||= Boolean(last.end) && hasEnded(last);
        setOutput({ sections, error: last.error, isOver, attempts });
      }
      return isOver;
    };
    // A stream waits for a node that is down, so the stored output comes first.
    const readAll = async () => {
      if (!(await read(false)) && mayStream) await read(true);
    };
    // The node may return, or a proxy may find another one.
    const keepReading = async () => {
      while (!reading.signal.aborted) {
        const error = document.hidden ? null : await readAll().catch((reason) => reason);
        if (error && !reading.signal.aborted) setOutput((old) => ({ ...old, error: error instanceof TypeError ? new Error("The output has broken off. The page tries again.") : error }));
        if (error?.isFinal) return;
        await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
      }
    };
    keepReading();
    return () => reading.abort();
  }, [id, attempts, mayStream, isRead]);
  return output;
}

/** @param {{ job: import("./lists.js").Job, name: string }} props */
export function Output({ job, name }) {
  const { sections, error, isOver } = useOutput(job.id, job.attempts.length);
  const [search, setSearch] = useState("");
  const box = useRef(null);
  const isAtEnd = useRef(true);
  const shown = useMemo(() => sections.map(([key, { attempt, node, text, missing }]) => {
    const lines = text ? settled(text).replace(/\n$/, "").split("\n") : [];
    return { key, attempt, node, missing, lines: lines.filter((line) => line.toLowerCase().includes(search.toLowerCase())) };
  }), [sections, search]);
  useEffect(() => {
    if (isAtEnd.current && box.current) box.current.scrollTop = box.current.scrollHeight;
  }, [shown]);
  const note = (event) => {
    const { scrollTop, scrollHeight, clientHeight } = event.target;
    isAtEnd.current = scrollTop + clientHeight > scrollHeight - 20;
  };
  const find = html`<input type="search" placeholder="search the output" aria-label="Show only lines with this text" value=${search} onInput=${(event) => setSearch(event.target.value)} />
    ${search && html`<span class="quiet">${counted(shown.reduce((sum, { lines }) => sum + lines.length, 0), "line")}</span>`}`;
  const place = (node) => (node ? ` on ${job.attempts.find((attempt) => attempt.node === node)?.node_name ?? node}` : "");
  const section = ({ key, attempt, node, lines, missing }) => html`<span class="attempt" key=${key}>
    ${job.attempts.length > 1 && html`<b>attempt ${attempt}${place(node)}</b>`}${lines.join("\n")}${missing && html`<i>Some output may be missing: ${missing}</i>`}</span>`;
  const nothing = isOver ? "The job has written nothing." : !error && "Nothing yet.";
  return html`<${Panel} title="Output" aside=${find}>
    ${sections.some(([, { isCut }]) => isCut) && html`<p class="quiet">Only the end is shown. For more: <${Command} text=${`flockwork logs ${name}`} /></p>`}
    <pre ref=${box} onScroll=${note} tabindex="0" role="region" aria-label="Output of the job">${shown.length ? shown.map(section) : nothing}</pre>
    <${Problem} error=${error} /><//>`;
}
