// Lists what a person should look at. This browser remembers the dismissed entries while their problem stays the same.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { count, moment } from "./format.js";
import { Command, JobLink } from "./parts.js";

const STORAGE_KEY = "dismissed";

const ofNode = ({ node }) => [`#/nodes?node=${encodeURIComponent(node.name)}`, "see the node"];
const ACTIONS = {
  no_fitting_node: ({ job }) => [`#/jobs/${job}`, "see why"],
  failed: ({ job, array, count: number }) => (number === 1 ? [`#/jobs/${job}`, "see the log"]
    : [array ? `#/jobs/${array}?state=failed` : "#/jobs?state=failed", "list them"]),
  ran_twice: () => ["#/merges", "see when and where"],
  node_down: ofNode,
  disk_full: ofNode,
  clock_differs: ofNode,
};

/** Identifies a problem. The text about a node has times that grow, and an entry about jobs names the newest one. */
const keyOf = ({ kind, job, node, text }) => `${kind} ${job ?? node?.node ?? text}`;

function readDismissed() {
  try {
    return new Map(JSON.parse(localStorage.getItem(STORAGE_KEY)));
  } catch {
    return new Map(); // The browser allows no storage. Entries then stay dismissed until the view is opened again.
  }
}

/** Returns the dismissed problems, each with its number of jobs at that time, and a function that replaces them. */
function useDismissed() {
  const [dismissed, setDismissed] = useState(readDismissed);
  const replace = (pairs) => {
    setDismissed(new Map(pairs));
    try {
      localStorage.setItem(STORAGE_KEY, JSON.stringify(pairs));
    } catch {
      // See `readDismissed`.
    }
  };
  return [dismissed, replace];
}

/** The jobs of an entry, each with its time, and with its user if it was submitted with a token. */
const Examples = ({ entry: { kind, examples, count: total } }) => html`<div class="examples">
  ${examples.map((job) => html`<p key=${job.id}><${JobLink} id=${job.id}>${job.title}<//>${job.submitted_by && html` by <b>${job.submitted_by}</b>`}
    ${kind === "no_fitting_node" ? ", submitted at " : " at "}<time datetime=${job.at}>${moment(job.at)}</time></p>`)}
  ${total > examples.length && html`<p>and ${count(total - examples.length)} more</p>`}</div>`;

/** The entries of a summary, each with one action. */
export function Attention({ summary }) {
  const { attention: entries, attention_omitted: omitted } = summary;
  const [dismissed, replace] = useDismissed();
  // A problem that has ended is news if it returns.
  useEffect(() => {
    const present = [...dismissed].filter(([key]) => entries.some((entry) => keyOf(entry) === key));
    if (present.length < dismissed.size && !summary.jobs.counting && omitted === 0) replace(present);
  }, [summary]);
  const isDismissed = (entry) => dismissed.has(keyOf(entry)) && (entry.count ?? 0) <= dismissed.get(keyOf(entry));
  const shown = entries.filter((entry) => !isDismissed(entry));
  const hidden = entries.length - shown.length;
  return html`<ul class="attention">
    ${shown.length === 0 && omitted === 0 && html`<li class="quiet">Nothing needs your attention.</li>`}
    ${shown.map((entry) => {
      const action = ACTIONS[entry.kind]?.(entry);
      return html`<li key=${keyOf(entry)} data-kind=${entry.kind}>
        <span>${entry.text.split("`").map((part, at) => (at % 2 ? html`<b>${part}</b>` : part))}</span>${action ? html`<a href=${action[0]}>${action[1]}</a>` : html`<${Command} text=${entry.command} />`}
        <button type="button" class="link" aria-label=${`Dismiss: ${entry.text}`} onClick=${() => replace([...dismissed, [keyOf(entry), entry.count ?? 0]])}>dismiss</button>
        ${entry.examples.length > 0 && html`<${Examples} entry=${entry} />`}</li>`;
    })}
    ${omitted > 0 && html`<li class="quiet">and ${count(omitted)} more</li>`}
    ${hidden > 0 && html`<li><button type="button" class="link" onClick=${() => replace([])}>show ${count(hidden)} dismissed</button></li>`}
  </ul>`;
}
