// Places the steps of a flow from left to right.
//
// Many steps with the same neighbours form one block, a grid with one arrow in and one out. So a wide flow fits on a screen.
// If a flow is too large for a quick layout, it loses its implied arrows first, and then all arrows.
import { byName } from "../format.js";
import { Graph, layout } from "../vendor/dagre.js";

/** @typedef {{ name: string, after?: string[] }} Step */
/** @typedef {{ x: number, y: number, width: number, height: number }} Box */
/** @typedef {{ condition: string, path: string }} Arrow */
/** @typedef {"none" | "implied" | "all"} Omitted the arrows that a picture leaves out */
/** @typedef {{ width: number, height: number, steps: Map<string, Box>, frames: Box[], arrows: Arrow[], isCompact: boolean, omitted: Omitted }} Picture */

const MIN_STEPS_OF_BLOCK = 5;
const MAX_COLUMNS = 4;
const MAX_LARGE_STEPS = 24;
/** With more arrows, the layout would block the page for many seconds. */
const MAX_ARROWS = 600;
/** The library places an arrow once more in each column that it passes, so long arrows cost as much as many short ones. */
const MAX_PASSED_COLUMNS = 1_000;
const GAP = 6;
const COLUMN_GAP = 48;

/** @param {Step} step @returns {string[][]} the name and the condition of each earlier step */
const awaitedBy = (step) => (step.after ?? []).map((text) => text.split(":"));

/** @param {Step[]} steps @returns {Step[][]} */
function blocksOf(steps) {
  const later = new Map(steps.map(({ name }) => [name, []]));
  for (const step of steps) for (const [name, condition] of awaitedBy(step)) later.get(name).push([step.name, condition]);
  const alike = new Map();
  for (const step of [...steps].sort((a, b) => byName(a.name, b.name))) {
    const neighbours = JSON.stringify([awaitedBy(step).sort(), later.get(step.name)]);
    alike.set(neighbours, [...(alike.get(neighbours) ?? []), step]);
  }
  return [...alike.values()].flatMap((block) => (block.length >= MIN_STEPS_OF_BLOCK ? [block] : block.map((step) => [step])));
}

/** @param {Step[][]} blocks @param {{ width: number, height: number }} size of a step @returns {Graph} */
function graphOf(blocks, size) {
  const graph = new Graph().setGraph({ rankdir: "LR", nodesep: GAP * 2, edgesep: 4, ranksep: COLUMN_GAP, marginx: 4, marginy: 4 });
  const blockOf = new Map(blocks.flatMap((block, at) => block.map(({ name }) => [name, String(at)])));
  // The library puts the last block at the top.
  for (const [at, block] of [...blocks.entries()].reverse()) {
    const columns = Math.min(Math.ceil(Math.sqrt(block.length / 5)), MAX_COLUMNS);
    const margin = block.length > 1 ? GAP : 0;
    const length = (count, each) => count * (each + GAP) - GAP + 2 * margin;
    graph.setNode(String(at), { block, columns, margin, width: length(columns, size.width), height: length(Math.ceil(block.length / columns), size.height) });
    for (const [name, condition = "ok"] of awaitedBy(block[0])) graph.setEdge(blockOf.get(name), String(at), { condition });
  }
  return graph;
}

/**
 * Counts the columns that all arrows pass between their ends. The library's own layout has at most as many.
 * @param {Step[]} steps
 * @param {Step[][]} blocks
 * @param {Graph} graph
 * @returns {number}
 */
function passedColumns(steps, blocks, graph) {
  const idOf = new Map(blocks.map(([{ name }], at) => [name, String(at)]));
  const ids = steps.map(({ name }) => idOf.get(name)).filter((id) => id !== undefined);
  const columns = new Map();
  const columnsOf = (neighbours) => neighbours.map((id) => columns.get(id));
  for (const id of ids) columns.set(id, Math.max(-1, ...columnsOf(graph.predecessors(id))) + 1);
  // A block moves to the right if that shortens at least as many arrows as it lengthens.
  for (const id of ids.toReversed()) {
    const later = graph.successors(id);
    if (later.length > 0 && later.length >= graph.predecessors(id).length) columns.set(id, Math.min(...columnsOf(later)) - 1);
  }
  return graph.edges().reduce((sum, { v, w }) => sum + columns.get(w) - columns.get(v) - 1, 0);
}

/**
 * Removes the implied waits. If c waits for the success of b, and b for that of a, then c waits for that of a in any case.
 * @param {Step[]} steps each after those for which it waits
 * @returns {Step[]}
 */
function withoutImpliedWaits(steps) {
  // A set of steps is a number with one bit for each step.
  const bitOf = new Map(steps.map(({ name }, at) => [name, 1n << BigInt(at)]));
  const succeededBefore = new Map();
  return steps.map((step) => {
    const waits = awaitedBy(step);
    const needed = waits.filter(([, condition = "ok"]) => condition === "ok").map(([name]) => name);
    const implied = needed.reduce((set, name) => set | succeededBefore.get(name), 0n);
    succeededBefore.set(step.name, needed.reduce((set, name) => set | bitOf.get(name), implied));
    const kept = waits.filter(([name, condition = "ok"]) => condition !== "ok" || (implied & bitOf.get(name)) === 0n);
    return { name: step.name, after: kept.map((wait) => wait.join(":")) };
  });
}

/** @param {Step[]} steps @param {{ width: number, height: number }} size of a step @returns {{ graph: Graph, omitted: Omitted }} */
function quickGraphOf(steps, size) {
  for (const omitted of ["none", "implied"]) {
    const drawn = omitted === "none" ? steps : withoutImpliedWaits(steps);
    const blocks = blocksOf(drawn);
    const graph = graphOf(blocks, size);
    if (graph.edgeCount() <= MAX_ARROWS && passedColumns(drawn, blocks, graph) <= MAX_PASSED_COLUMNS) return { graph, omitted };
  }
  return { graph: graphOf([steps], size), omitted: "all" };
}

/**
 * Bends an arrow only between the columns, because the library's straight lines pass behind other steps.
 * @param {Graph} graph
 * @param {{ v: string, w: string }} edge
 * @returns {Arrow}
 */
function arrowOf(graph, edge) {
  const [from, to, { condition, points }] = [graph.node(edge.v), graph.node(edge.w), graph.edge(edge)];
  // The points lie in a column and between two columns in turn.
  const stops = [from, ...points.slice(1, -1), to];
  const reach = COLUMN_GAP / 2 - GAP;
  let path = `M${from.x + from.width / 2} ${from.y}`;
  for (let at = 1; at < stops.length; at += 2) {
    const [{ y: before }, { x }, { y: after }] = stops.slice(at - 1);
    path += `H${x - reach}C${x} ${before} ${x} ${after} ${x + reach} ${after}`;
  }
  return { condition, path: `${path}H${to.x - to.width / 2}` };
}

/** The library's size covers only the steps. Moves all down to make room for the arrows. @param {Graph} graph */
function includeArrows(graph) {
  const points = graph.edges().flatMap((edge) => graph.edge(edge).points);
  const shift = points.reduce((most, { y }) => Math.max(most, GAP - y), 0);
  for (const place of [...points, ...graph.nodes().map((id) => graph.node(id))]) place.y += shift;
  graph.graph().height = points.reduce((most, { y }) => Math.max(most, y + GAP), graph.graph().height + shift);
}

/** @param {Step[]} steps each after those for which it waits @returns {Picture} */
export function pictureOf(steps) {
  const isCompact = steps.length > MAX_LARGE_STEPS;
  const size = isCompact ? { width: 200, height: 28 } : { width: 200, height: 92 };
  const { graph, omitted } = quickGraphOf(steps, size);
  layout(graph);
  includeArrows(graph);
  const arrows = graph.edges().map((edge) => arrowOf(graph, edge));
  const picture = { width: graph.graph().width, height: graph.graph().height, steps: new Map(), frames: [], arrows, isCompact, omitted };
  for (const { block, columns, margin, x, y, width, height } of graph.nodes().map((id) => graph.node(id))) {
    const frame = { x: x - width / 2, y: y - height / 2, width, height };
    if (block.length > 1) picture.frames.push(frame);
    block.forEach(({ name }, at) => picture.steps.set(name, {
      ...size,
      x: frame.x + margin + (at % columns) * (size.width + GAP),
      y: frame.y + margin + Math.floor(at / columns) * (size.height + GAP),
    }));
  }
  return picture;
}
