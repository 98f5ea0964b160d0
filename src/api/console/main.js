// Starts the console: the header, the view that the address names, and the connection to the node.
//
// - `api.js` reads the state of the cluster. Views get it with `useData` and are rendered again when it changes.
// - `views/` has one file for each view. The address has its name and its filters, so people can share links.
// - `timeline.js` draws attempts over time. `parts.js` and `format.js` have what several views use.
// - `attention.js` lists the problems, `use.js` shows what running jobs use, and `viewer.js` knows the role of the person.
// - `sweep/` merges, tabulates and plots the tasks of an array. `files.js` shows the files of a job, and `lists.js` reads long lists.
// - `actions.js` has the buttons that change jobs, `output.js` shows their output, and `retries.js` their states after retries.
// - `flow/` reads and places the steps of a flow.
// - `vendor/` has Preact with htm, uPlot and dagre. There is no build step.
import { html, render, useEffect, useMemo, useRef, useState } from "./vendor/preact-htm.js";
import { start, useConnectionLost, useData } from "./api.js";
import { moment, noteNodeTime } from "./format.js";
import { KeyList, listenToKeys } from "./keys.js";
import { Confirm, TONES } from "./parts.js";
import { noteViewer } from "./viewer.js";
import { Job } from "./views/job.js";
import { Jobs } from "./views/jobs.js";
import { Merges } from "./views/merges.js";
import { Nodes } from "./views/nodes.js";
import { Now } from "./views/now.js";
import { Ring } from "./views/ring.js";
import { Usage } from "./views/usage.js";

const VIEWS = [["", "Now", Now], ["jobs", "Jobs", Jobs], ["nodes", "Nodes", Nodes], ["usage", "Usage", Usage], ["ring", "Ring", Ring], ["merges", "Merges", Merges]];
const ANNOUNCEMENT_INTERVAL_MS = 10_000;

/** Returns the view, the id and the filters in the address, for instance `#/jobs?state=failed` or `#/jobs/3f2a9c04`. */
function readAddress() {
  const [path, query = ""] = location.hash.replace(/^#?\/?/, "").split("?");
  const [view, id = null] = path.split("/");
  // The id becomes a part of requests. With other characters, a link could lead them to any route.
  if (id && !/^[0-9a-f]{4,32}(\.\d+)?$/i.test(id)) return { view: null, id: null, filters: new URLSearchParams() };
  return { view, id, filters: new URLSearchParams(query) };
}

function useAddress() {
  const [address, setAddress] = useState(readAddress);
  useEffect(() => {
    const change = () => setAddress(readAddress());
    addEventListener("hashchange", change);
    return () => removeEventListener("hashchange", change);
  }, []);
  return address;
}

/** Returns the sentence about the cluster with its tone. Only the browser can know that its data are outdated. */
function headline({ data: summary, error }, isLost) {
  if (isLost || error) {
    const sentence = isLost ? "No node answers at this address." : `The node does not tell the state of the cluster: ${error.message}`;
    return { tone: "bad", sentence, detail: summary && `The page shows the state of ${moment(summary.as_of)}.`, isOutdated: true };
  }
  if (!summary) return { tone: "quiet", sentence: "Asking the node…" };
  const [sentence, ...details] = summary.headline;
  const detail = details.join(" ");
  const isNodeDown = ["member_down", "no_majority"].includes(summary.condition);
  return { tone: isNodeDown ? "bad" : TONES[summary.verdict.state], sentence, detail };
}

/** Tells screen readers about changes, at most every ten seconds. */
function Announcer({ text }) {
  const [announced, setAnnounced] = useState("");
  const latest = useRef(text);
  latest.current = text.replaceAll(/ for [\d.]+ \w+/g, ""); // a longer absence is no news
  useEffect(() => {
    const timer = setInterval(() => setAnnounced(latest.current), ANNOUNCEMENT_INTERVAL_MS);
    return () => clearInterval(timer);
  }, []);
  return html`<p class="only-read" aria-live="polite">${announced}</p>`;
}

function Console() {
  const { view, id, filters } = useAddress();
  const [areKeysShown, showKeys] = useState(false);
  const summary = useData("/v1/summary", 5_000);
  const isLost = useConnectionLost();
  useMemo(() => {
    if (!summary.data) return;
    noteNodeTime(summary.data.as_of);
    noteViewer(summary.data.viewer);
  }, [summary.data]);
  useEffect(() => listenToKeys(() => showKeys(true)), []);
  useEffect(() => {
    document.title = `${id ? "Job" : VIEWS.find(([name]) => name === view)?.[1] ?? "Unknown page"} · flockwork`;
    scrollTo(0, 0);
  }, [view, id]);

  const { tone, sentence, detail, isOutdated } = headline(summary, isLost);
  const View = VIEWS.find(([name]) => name === view)?.[2];
  const page = view === "jobs" && id ? html`<${Job} key=${id} id=${id} filters=${filters} />`
    : View ? html`<${View} filters=${filters} summary=${summary} headline=${{ tone, sentence, detail }} />`
    : html`<p>This page does not exist. <a href="#/">Now</a> shows the state of the cluster.</p>`;
  return html`
    <a class="skip" href="#main" onClick=${(event) => { event.preventDefault(); document.getElementById("main").focus(); }}>Skip to the content</a>
    <header class="top">
      <a class="brand" href="#/">flockwork</a>
      <nav aria-label="Views">${VIEWS.map(([name, title]) => html`
        <a key=${name} href=${`#/${name}`} aria-current=${name === view ? "page" : undefined}>${title}</a>`)}</nav>
      <a class="state" href="#/" data-tone=${tone} title=${sentence}><span aria-hidden="true">●</span>
        ${" "}${isLost ? "no answer" : isOutdated ? "state unknown" : summary.data ? `${summary.data.members_alive} of ${summary.data.members} nodes` : "…"}</a>
    </header>
    <main id="main" tabindex="-1" class=${isOutdated ? "lost" : ""}>
      ${isOutdated && view !== "" && html`<p class="headline" data-tone="bad" role="alert">${sentence} <small>${detail}</small></p>`}${page}</main>
    <footer>
      <span>${summary.data && `as ${summary.data.node.name} sees it`}</span>
      <button type="button" class="link" onClick=${() => showKeys(true)}>keys: ?</button>
      <a href="./openapi.json">HTTP interface</a>
    </footer>
    <${Announcer} text=${sentence} />
    ${areKeysShown && html`<${Confirm} title="Keys" onClose=${() => showKeys(false)}><${KeyList} /><//>`}`;
}

start();
const root = document.getElementById("console");
root.replaceChildren();
render(html`<${Console} />`, root);
