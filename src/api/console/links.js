// The picture of the links that are broken or relayed. It is absent while all links work.
import { html } from "./vendor/preact-htm.js";
import { useData } from "./api.js";
import { byName } from "./format.js";
import { Panel } from "./parts.js";

const RADIUS = 70;
const MAX_LINKS = 24;

/** Returns each faulty pair once. `hub` is null if no member relays it. */
function faultyLinks(reports) {
  const links = new Map();
  for (const [from, report] of Object.entries(reports)) {
    for (const [to, hub] of [...Object.entries(report.relayed), ...report.without_path.map((node) => [node, null])]) {
      const key = [from, to].sort().join();
      links.set(key, { key, from, to, hub });
    }
  }
  return [...links.values()];
}

export function Links() {
  const { data } = useData("/debug/convergence", 3_000);
  const all = faultyLinks(data?.reports ?? {});
  if (all.length === 0) return null;
  const links = all.slice(0, MAX_LINKS);
  const nameOf = (node) => data.members[node]?.name ?? node;
  const nodes = [...new Set(links.flatMap(({ from, to, hub }) => [from, to, hub ?? to]))].sort((a, b) => byName(nameOf(a), nameOf(b)));
  const place = (node, radius = RADIUS) => {
    const angle = (2 * Math.PI * nodes.indexOf(node)) / nodes.length;
    return [radius * Math.sin(angle), -radius * Math.cos(angle)];
  };
  const line = (...path) => path.map((node) => place(node)).join(" ");
  const anchor = (x) => (Math.abs(x) < 1 ? "middle" : x > 0 ? "start" : "end");
  return html`<${Panel} title="Links to repair"><div class="links">
    <svg viewBox="-150 -95 300 190" role="img" aria-label="Broken links are dashed, and their relays are solid. The list names them.">
      ${links.map(({ key, from, to, hub }) => html`<g key=${key}>
        ${hub && html`<polyline class="relay" points=${line(from, hub, to)} />`}<polyline class="broken" points=${line(from, to)} /></g>`)}
      ${nodes.map((node) => {
        const [[x, y], [textX, textY]] = [place(node), place(node, RADIUS + 12)];
        return html`<g key=${node}><circle cx=${x} cy=${y} r="5" /><text x=${textX} y=${textY} text-anchor=${anchor(x)}>${nameOf(node)}</text></g>`;
      })}
    </svg>
    <ul>${links.map(({ key, from, to, hub }) => html`<li key=${key}><b>${nameOf(from)}</b> and <b>${nameOf(to)}</b>: ${
      hub ? `the direct link fails, and ${nameOf(hub)} relays it` : "probes pass, but no records"}</li>`)}
      ${all.length > links.length && html`<li class="quiet">and ${all.length - links.length} more</li>`}</ul></div><//>`;
}
