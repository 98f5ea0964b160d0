// Draws which node ran which attempt at which time.
//
// - Each node has a lane, each attempt a bar. An arc leads from an attempt to the one that replaced it.
// - Stripes in a lane mark the time in which the node was down. In the hatched part of a bar, another attempt of its job
//   ran too.
// - Labels give way to arcs, and to hatching if there is room. A plain background keeps stripes and hatching out of them.
// - If there are too many attempts, the node sends their number over time instead, and the lanes show that.
//
// `layOut` computes all positions. The components only draw them.
import { html, useMemo, useRef, useState } from "./vendor/preact-htm.js";
import { byName, clock, count, counted, moment, nodeNow, span } from "./format.js";
import { Badge, JobLink, useTicks, useWidth } from "./parts.js";

const MAX_LANES = 30;
const TOP = 24;
const GAP = 8;
const DENSITY_HEIGHT = 44;
const DOWN_LABEL_HEIGHT = 16;
const MAX_LABEL_WIDTH = 160;
const MAX_LABEL_DISTANCE = 16;
const NODE_FONT = "600 13px system-ui, sans-serif";
const BAR_FONT = "11px system-ui, sans-serif";
const MIN_PERIOD_MS = 30_000;
const MIN_LABELLED_BAR_HEIGHT = 11;
/** Number of straight pieces that stand for an arc when labels are placed. */
const ARC_PIECES = 16;
/** Least distance between a label and the middle of an arc's line. It leaves room for the head. */
const ARC_MARGIN = 5;

const ruler = document.createElement("canvas").getContext("2d");

function widthOf(text, font) {
  ruler.font = font;
  return ruler.measureText(text).width;
}

/** Cuts the middle out of a name until it fits, because names often differ only at their ends. Returns "" if too little is left. */
function fitted(name, width, font) {
  const characters = [...name];
  if (widthOf(name, font) <= width) return name;
  for (let half = Math.min(characters.length >> 1, Math.floor(width / 8)); half >= 3; half -= 1) {
    const text = `${characters.slice(0, half).join("")}…${characters.slice(-half).join("")}`;
    if (widthOf(text, font) <= width) return text;
  }
  return "";
}

/**
 * Computes the positions of all lanes, bars and arcs, in pixels.
 * @param {{ from: string, to: string, attempts: object[] | null, density: object | null, absences: object[] }} data
 * @param {{ id: string, name: string }[]} nodes
 * @param {{ width: number, now: number, search?: string }} options `now` is the right end, in ms since 1970
 */
export function layOut(data, nodes, { width, now, search = "" }) {
  const attempts = data.attempts ?? [];
  const left = Math.min(150, Math.max(60, 14 + Math.max(0, ...nodes.map((node) => widthOf(node.name, NODE_FONT)))));
  const until = Math.max(now, Date.parse(data.to));
  // The period begins shortly before the first attempt, so that a new cluster does not show an empty timeline.
  const starts = data.density ? [Date.parse(data.from)] : [
    ...attempts.map((attempt) => Date.parse(attempt.started_at)), ...data.absences.map((absence) => Date.parse(absence.from)),
  ];
  const first = Math.min(until - MIN_PERIOD_MS, ...starts);
  const from = Math.max(Date.parse(data.from), first - (until - first) * 0.03);
  const x = (time) => left + ((Math.min(Math.max(time, from), until) - from) / (until - from)) * (width - left - 1);

  const byNode = Map.groupBy(attempts, (attempt) => attempt.node);
  const downOf = Map.groupBy(data.absences, (absence) => absence.node);
  const twinsOf = Map.groupBy(attempts.filter((attempt) => attempt.ran_twice), (attempt) => attempt.job);
  const isNotable = (attempt) => attempt.ran_twice || attempt.phase === "lost" || attempt.phase === "failed";
  const rank = (node) => {
    const own = byNode.get(node.id) ?? [];
    const dense = (data.density?.[node.id] ?? []).reduce((sum, [running]) => sum + running, 0);
    return [downOf.has(node.id) ? 1 : 0, own.filter(isNotable).length, own.length + dense];
  };
  const matching = nodes.filter((node) => node.name.includes(search));
  const ranked = matching.map((node) => ({ node, rank: rank(node) }));
  ranked.sort((a, b) => b.rank[0] - a.rank[0] || b.rank[1] - a.rank[1] || b.rank[2] - a.rank[2] || byName(a.node.name, b.node.name));
  const shown = ranked.slice(0, MAX_LANES).map(({ node }) => node).sort((a, b) => byName(a.name, b.name));

  let top = TOP;
  const bars = [];
  const lanes = shown.map((node) => {
    const rows = packRows(byNode.get(node.id) ?? [], until);
    const pitch = rows.length > 12 ? 9 : 19;
    const labelHeight = downOf.has(node.id) ? DOWN_LABEL_HEIGHT : 0;
    const height = Math.max(30, (data.density ? DENSITY_HEIGHT : rows.length * pitch + 7) + labelHeight);
    rows.forEach((row, at) => row.forEach((attempt, nth) => {
      const [start, end] = [x(Date.parse(attempt.started_at)), x(attempt.ended_at ? Date.parse(attempt.ended_at) : until)];
      const next = row[nth + 1];
      bars.push({
        attempt, node, x: start, y: top + 4 + at * pitch, width: Math.max(end - start, 2), height: pitch - 3,
        room: (next ? x(Date.parse(next.started_at)) : width) - start,
        overlaps: attempt.ran_twice ? overlapsOf(attempt, twinsOf.get(attempt.job), until).map((times) => times.map(x)) : [],
      });
    }));
    const down = (downOf.get(node.id) ?? []).map(({ from: begin, until: end }) => {
      const [start, stop] = [x(Date.parse(begin)), x(end ? Date.parse(end) : until)];
      return { x: start, width: Math.max(stop - start, 2), text: end ? `${node.name} was down` : `${node.name} is down since ${moment(begin)}` };
    });
    const lane = { node, y: top, height, down, density: data.density && (data.density[node.id] ?? []) };
    top += height + GAP;
    return lane;
  });
  const arcs = arcsBetween(bars);
  for (const lane of lanes) {
    const bottom = lane.y + lane.height;
    lane.labels = placeLabels(lane.down, crossings(arcs, bottom - DOWN_LABEL_HEIGHT, bottom), left, width);
  }
  for (const [y, row] of Map.groupBy(bars.filter((bar) => bar.height >= MIN_LABELLED_BAR_HEIGHT), (bar) => bar.y)) {
    const crossed = crossings(arcs, y, y + row[0].height);
    for (const bar of row) bar.label = labelOf(bar, crossed);
  }
  return {
    left, width, height: top, from, until, lanes, bars, ticks: ticks(from, until).map((time) => ({ time, x: x(time) })),
    arcs, hidden: matching.length - shown.length,
  };
}

/** Returns the times in which an attempt and one of `twins` both ran, as pairs of a start and an end. */
function overlapsOf(attempt, twins, until) {
  const periodOf = ({ started_at: start, ended_at: end }) => [Date.parse(start), end ? Date.parse(end) : until];
  const others = twins.filter((twin) => twin !== attempt).map(periodOf);
  return freeParts(periodOf(attempt), freeParts(periodOf(attempt), others));
}

/** Returns the parts of a range that none of the `taken` ranges covers, in their order. A range is a start and an end. */
function freeParts([start, end], taken) {
  const parts = [];
  let position = start;
  for (const [from, to] of taken.filter(([from, to]) => to > start && from < end).sort(([a], [b]) => a - b)) {
    if (from > position) parts.push([position, from]);
    position = Math.max(position, to);
  }
  if (position < end) parts.push([position, end]);
  return parts;
}

/** Returns the ranges of x in which arcs pass between the heights `top` and `bottom`. */
function crossings(arcs, top, bottom) {
  const passes = (a, b) => Math.max(a.y, b.y) >= top && Math.min(a.y, b.y) <= bottom;
  return arcs.filter(({ points }) => passes(points[0], points.at(-1))).map(({ points }) => {
    const pieces = points.slice(1).map((point, at) => [points[at], point]).filter(([a, b]) => passes(a, b));
    const xs = pieces.flat().map(({ x }) => x);
    return [Math.min(...xs) - ARC_MARGIN, Math.max(...xs) + ARC_MARGIN];
  });
}

const hasCrossOutside = (bar) => bar.attempt.phase === "failed" && bar.width < 14;

/** Places the title of a bar within the bar, or else behind it, in the gap between arcs that shows most of it. Returns nothing if none fits. */
function labelOf(bar, crossed) {
  const { attempt: { title, phase }, x, width, room, overlaps } = bar;
  const behind = x + width + (hasCrossOutside(bar) ? 13 : 5);
  const places = {
    inside: [x + 5, x + width - (phase === "failed" ? 15 : 5)],
    outside: [behind, Math.min(x + room - 7, behind + MAX_LABEL_WIDTH)],
  };
  for (const [place, range] of Object.entries(places)) {
    // The parts without hatching come first, so they win if they show as much of the title.
    const unhatched = freeParts(range, [...crossed, ...overlaps.map(([start, end]) => [start - 5, end + 5])]);
    const candidates = place === "inside" && overlaps.length ? [...unhatched, ...freeParts(range, crossed)] : freeParts(range, crossed);
    // A title further away would seem to belong to no bar.
    const parts = candidates.filter(([start]) => place === "inside" || start - behind < MAX_LABEL_DISTANCE);
    const labels = parts.map(([start, end]) => ({ place, x: start, text: fitted(title, end - start, BAR_FONT) }));
    const [longest] = labels.sort((a, b) => b.text.length - a.text.length);
    if (longest?.text) return longest;
  }
  return undefined;
}

/** Places the labels of a lane's stripes in a row of their own, each near its stripe. If two would overlap, the later one stays. */
function placeLabels(stripes, crossed, left, right) {
  const parts = freeParts([left, right - 5], crossed);
  const labels = [];
  for (const stripe of stripes.toReversed()) {
    const width = widthOf(stripe.text, BAR_FONT);
    const wanted = stripe.x + 4;
    const places = parts.filter(([start, end]) => end - start >= width).map(([start, end]) => Math.min(Math.max(wanted, start), end - width));
    const [x] = places.sort((a, b) => Math.abs(a - wanted) - Math.abs(b - wanted));
    if (x !== undefined && x + width + GAP < (labels.at(-1)?.x ?? Infinity)) labels.push({ x, text: stripe.text });
  }
  return labels;
}

/** Puts attempts into as few rows as possible, so that those of one row do not overlap. */
function packRows(attempts, until) {
  const rows = [];
  for (const attempt of attempts) {
    const start = Date.parse(attempt.started_at);
    const row = rows.find((candidate) => candidate.end <= start) ?? rows[rows.push(Object.assign([], { end: 0 })) - 1];
    row.push(attempt);
    row.end = attempt.ended_at ? Date.parse(attempt.ended_at) : until + 1;
  }
  return rows;
}

/** Returns one coordinate of a cubic Bézier curve, for `t` from 0 to 1. */
const bezier = ([a, b, c, d], t) => (1 - t) ** 3 * a + 3 * (1 - t) ** 2 * t * b + 3 * (1 - t) * t ** 2 * c + t ** 3 * d;

/** Returns an arc for each attempt that was lost or ran twice, and whose successor is visible too. */
function arcsBetween(bars) {
  const key = (job, number, node) => `${job} ${number} ${node}`;
  const byKey = new Map(bars.map((bar) => [key(bar.attempt.job, bar.attempt.number, bar.attempt.node), bar]));
  return bars.flatMap((bar) => {
    const { job, node, phase, replaced_by: next, ran_twice: ranTwice } = bar.attempt;
    const successor = next && byKey.get(key(job, next.number, next.node));
    if (!successor || next.node === node || !(ranTwice || phase === "lost" || phase === "returned")) return [];
    const [y1, y2] = [bar.y + bar.height / 2, successor.y + successor.height / 2];
    const x2 = successor.x;
    // An attempt that ran twice still runs when its successor starts. The arc then leaves it at that moment.
    const x1 = Math.min(bar.x + bar.width, Math.max(x2, bar.x));
    const xs = [x1, x1 + 10, Math.min(x1, x2) - 14, x2 - 3];
    const ys = [y1, y1, y2, y2];
    const points = Array.from({ length: ARC_PIECES + 1 }, (_, at) => ({ x: bezier(xs, at / ARC_PIECES), y: bezier(ys, at / ARC_PIECES) }));
    return [{ job, path: `M${x1} ${y1}C${xs[1]} ${y1} ${xs[2]} ${y2} ${xs[3]} ${y2}`, points, x: x2, y: y2 }];
  });
}

/** Returns at most eight round times in the period. */
function ticks(from, until) {
  const steps = [1, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200].map((seconds) => seconds * 1000);
  const step = steps.find((length) => (until - from) / length <= 8) ?? 86_400_000;
  const offset = new Date(from).getTimezoneOffset() * 60_000;
  const times = [];
  for (let time = Math.ceil((from - offset) / step) * step + offset; time < until; time += step) times.push(time);
  return times;
}

/** Says everything about a bar, for people who point at it and for screen readers. */
function describe({ attempt, node }, names) {
  const { title, number, phase, started_at: start, ended_at: end, replaced_by: next } = attempt;
  const length = span((end ? Date.parse(end) : nodeNow()) - Date.parse(start));
  const successor = next ? `, then attempt ${next.number} on ${names.get(next.node) ?? next.node}` : "";
  return `${title}: attempt ${number} on ${node.name}, ${phase}, from ${moment(start)} for ${length}${successor}`
    + (attempt.ran_twice ? "; ran at the same time as another attempt" : "");
}

/** Draws the timeline. `nodes` are the members, from `/v1/nodes`. */
export function Timeline({ data, nodes }) {
  const [width, box] = useWidth();
  const [search, setSearch] = useState("");
  const [pointed, setPointed] = useState(null);
  useTicks(data.attempts?.some((attempt) => !attempt.ended_at) ? 1_000 : 10_000);
  const names = useMemo(() => new Map(nodes.map((node) => [node.id, node.name])), [nodes]);
  const plan = width > 0 && layOut(data, nodes, { width, now: nodeNow(), search });
  return html`
    <div class="timeline" ref=${box}>
      ${nodes.length > MAX_LANES && html`
        <p><label>Find a node <input type="search" value=${search} onInput=${(event) => setSearch(event.target.value)} /></label>
        ${plan.hidden > 0 && html` <span class="quiet">${counted(plan.hidden, "more node")} without a lane: these have the most problems and jobs</span>`}</p>`}
      ${plan && html`<${Drawing} plan=${plan} names=${names} onPoint=${setPointed} />`}
      <p class="legend" aria-hidden="true">${pointed ?? html`<${Legend} dense=${data.density !== null} />`}</p>
      ${data.attempts && html`<${Table} attempts=${data.attempts} names=${names} />`}
    </div>`;
}

const Legend = ({ dense }) => dense
  ? html`<span>${"area: running attempts"}</span> <span><b data-tone="bad">✕</b> failed attempts</span> <span><i class="swatch down"></i> node was down</span>`
  : html`<span><i class="swatch running"></i> running</span> <span><i class="swatch succeeded"></i> succeeded</span>
    <span><i class="swatch failed"></i> ✕ failed</span> <span><i class="swatch lost"></i> lost, an arc leads to the next attempt</span>
    <span><i class="swatch stopped"></i> stopped, or returned by its node</span>
    <span><i class="swatch twice"></i> ran twice</span> <span><i class="swatch down"></i> node was down</span>`;

/** A text on a plain background. `y` is its baseline. @param {{ kind: string, x: number, y: number, text: string }} props */
const Label = ({ kind, x, y, text }) => html`
  <rect class="backing" data-for=${kind} x=${x - 3} y=${y - 10} width=${widthOf(text, BAR_FONT) + 6} height="13" rx="2" />
  <text class=${kind} x=${x} y=${y}>${text}</text>`;

function Drawing({ plan, names, onPoint }) {
  const { left, width, height, lanes, bars, arcs, ticks: times } = plan;
  const group = useRef(null);
  const [current, setCurrent] = useState(null);
  const keyOf = ({ attempt }) => `${attempt.job}-${attempt.number}-${attempt.node}`;
  const reachable = bars.find((bar) => keyOf(bar) === current) ?? bars[0];
  // One bar is in the tab order. The arrow keys move to the nearest bar in their direction.
  const move = (event) => {
    const direction = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (!direction || !reachable) return;
    event.preventDefault();
    const [dx, dy] = direction;
    const distance = (bar) => {
      const [x, y] = [bar.x - reachable.x, bar.y - reachable.y];
      const ahead = x * dx + y * dy;
      return bar === reachable || ahead < 0 || (dx ? y !== 0 : y === 0) ? Infinity : ahead * (dy ? 20 : 1) + Math.abs(dx ? y : x) / 50;
    };
    const next = bars.reduce((best, bar) => (distance(bar) < distance(best) ? bar : best), reachable);
    setCurrent(keyOf(next));
    group.current.querySelector(`[data-key="${keyOf(next)}"]`)?.focus();
  };
  return html`
    <svg width=${width} height=${height} role="group" aria-label="Attempts by node. The arrow keys move between attempts.">
      <defs>
        <pattern id="down" width="9" height="9" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect class="stripe" width="3.5" height="9" /></pattern>
        <pattern id="twice" width="6" height="6" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect class="hatch" width="2" height="6" /></pattern>
      </defs>
      ${lanes.map((lane) => html`
        <g key=${lane.node.id}>
          <rect class="lane" x=${left} y=${lane.y} width=${width - left - 1} height=${lane.height} />
          ${lane.down.map((down) => html`<rect class="down" x=${down.x} y=${lane.y} width=${down.width} height=${lane.height} fill="url(#down)" />`)}
          <a href=${`#/nodes?node=${encodeURIComponent(lane.node.name)}`}><title>${lane.node.name}</title>
            <text class="node" x="0" y=${lane.y + 18}>${fitted(lane.node.name, left - 8, NODE_FONT)}</text></a>
          ${lane.density && html`<${Density} lane=${lane} plan=${plan} />`}
        </g>`)}
      ${times.map((tick) => html`<g key=${tick.time}><line class="tick" x1=${tick.x} x2=${tick.x} y1=${TOP - 6} y2=${height - GAP} />
        ${tick.x < width - 50 && html`<text class="time" x=${tick.x + 4} y="13">${clock(tick.time)}</text>`}</g>`)}
      <g ref=${group} onKeyDown=${move}>
        ${bars.map((bar) => html`<${Bar} key=${keyOf(bar)} id=${keyOf(bar)} bar=${bar} text=${describe(bar, names)} onPoint=${onPoint}
          isReachable=${bar === reachable} onFocus=${() => setCurrent(keyOf(bar))} />`)}
      </g>
      ${lanes.flatMap((lane) => lane.labels.map((label) =>
        html`<${Label} kind="down-text" x=${label.x} y=${lane.y + lane.height - 5} text=${label.text} />`))}
      ${arcs.map((arc) => html`<g class="arc" key=${`${arc.job}${arc.path}`}><path d=${arc.path} /><path class="head" d=${`M${arc.x} ${arc.y}l-6 -3.5v7z`} /></g>`)}
    </svg>`;
}

function Bar({ bar, id, text, isReachable, onPoint, onFocus }) {
  const { attempt: { phase, job }, x, y, width, height, overlaps, label } = bar;
  const isCrossOutside = hasCrossOutside(bar);
  const point = (isPointed) => () => onPoint(isPointed ? text : null);
  return html`
    <a class="bar" data-phase=${phase} data-key=${id} href=${`#/jobs/${job}`} aria-label=${text} tabindex=${isReachable ? 0 : -1}
      onFocus=${() => { onFocus(); onPoint(text); }} onBlur=${point(false)} onMouseEnter=${point(true)} onMouseLeave=${point(false)}>
      <rect x=${x} y=${y} width=${width} height=${height} rx="2.5" />
      ${overlaps.map(([start, end]) => html`<rect class="overlap" x=${start} y=${y} width=${Math.max(end - start, 2)} height=${height} fill="url(#twice)" />`)}
      ${phase === "failed" && html`<path class=${isCrossOutside ? "cross outside" : "cross"} d=${`M${isCrossOutside ? x + width + 3 : x + width - 10} ${y + height / 2 - 3}l6 6m0 -6l-6 6`} />`}
      ${label && html`<${Label} kind=${label.place} x=${label.x} y=${y + 12} text=${label.text} />`}
    </a>`;
}

/** Draws the number of running attempts over time, and a cross where attempts failed. */
function Density({ lane, plan }) {
  const { left, width, lanes } = plan;
  const most = Math.max(1, ...lanes.flatMap((other) => other.density.map(([running]) => running)));
  const step = (width - left - 1) / Math.max(lane.density.length, 1);
  const bottom = lane.y + DENSITY_HEIGHT;
  const y = (running) => bottom - (running / most) * (DENSITY_HEIGHT - 12);
  const outline = lane.density.map(([running], at) => `V${y(running)}H${left + (at + 1) * step}`).join("");
  const peak = Math.max(0, ...lane.density.map(([running]) => running));
  return html`
    <path class="density" d=${`M${left} ${bottom}${outline}V${bottom}Z`}><title>${lane.node.name}: up to ${count(peak)} attempts at once</title></path>
    ${lane.density.map(([, failed], at) => failed > 0 && html`<path class="failures" d=${`M${left + (at + 0.5) * step - 3} ${lane.y + 3}l6 6m0 -6l-6 6`}><title>${counted(failed, "failed attempt")}</title></path>`)}`;
}

/** The same data as text. Its rows are rendered only while it is open. */
function Table({ attempts, names }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <details onToggle=${(event) => setOpen(event.target.open)}>
      <summary>Show as a table</summary>
      ${isOpen && html`<div class="scroll" tabindex="0" role="region" aria-label="Attempts"><table>
        <thead><tr><th>job</th><th>attempt</th><th>node</th><th>phase</th><th>start</th><th>end</th><th>next attempt</th></tr></thead>
        <tbody>${attempts.map((attempt) => html`<tr key=${`${attempt.job}${attempt.number}${attempt.node}`}>
          <td><${JobLink} id=${attempt.job}>${attempt.title.slice(0, 60)}<//></td><td>${attempt.number}</td>
          <td>${names.get(attempt.node) ?? attempt.node}</td><td><${Badge} state=${attempt.phase} />${attempt.ran_twice && " ran twice"}</td>
          <td>${moment(attempt.started_at)}</td><td>${moment(attempt.ended_at)}</td>
          <td>${attempt.replaced_by && `${attempt.replaced_by.number} on ${names.get(attempt.replaced_by.node) ?? attempt.replaced_by.node}`}</td></tr>`)}</tbody>
      </table></div>`}
    </details>`;
}
