// `Scatter` draws tasks as points with uPlot, for the plot of a sweep. A click on a point opens its task.
import { html, useEffect, useLayoutEffect, useRef, useState } from "../vendor/preact-htm.js";
import uPlot from "../vendor/uplot.js";
import { useWidth } from "../parts.js";

/** @typedef {import("./array.js").Task} Task */
/** @typedef {import("./scales.js").Scale} Scale */
/** @typedef {{ task: Task, x: number, y: number, colour: string }} Point */

const HEIGHT = 280;
/** A click or a finger can miss a point by this many pixels. */
const REACH = 16;
const WHOLE_STEPS = [0, 1, 2, 3, 4, 5].flatMap((power) => [1, 2, 5].map((factor) => factor * 10 ** power));

/** Returns the ends of an axis, with a margin. @param {Scale} scale @returns {[number, number]} */
function rangeOf({ values, position, isNumeric }) {
  const [min, max] = [position(values[0]), position(values.at(-1))];
  const margin = !isNumeric ? 0.5 : max - min > Math.abs(max) * 1e-9 ? (max - min) * 0.06 : Math.abs(max) * 0.1 || 1;
  return [min - margin, max + margin];
}

/** Returns a style with these lengths. @param {Record<string, number>} lengths */
const inPixels = (lengths) => Object.fromEntries(Object.entries(lengths).map(([side, length]) => [side, `${length}px`]));

/** Returns the options of uPlot for an axis. @param {Scale} scale @param {CSSStyleDeclaration} style */
function axisOf(scale, style) {
  const [min, max] = rangeOf(scale);
  const axis = {
    stroke: style.color, font: "12px system-ui, sans-serif", grid: { stroke: style.borderTopColor, width: 1 }, ticks: { show: false },
    values: (_, positions) => positions.map(scale.label),
  };
  if (!scale.isNumeric || (scale.isLog && max - min > 2)) return { ...axis, incrs: WHOLE_STEPS };
  if (!scale.isLog || max - min < 0.8) return axis;
  const ticks = WHOLE_STEPS.map((step) => Math.floor(min) + Math.log10(step)).filter((tick) => tick >= min && tick <= max);
  return { ...axis, splits: () => ticks };
}

/** @param {uPlot} plot @param {Point[]} points */
function drawPoints(plot, points) {
  const { ctx } = plot;
  const radius = (points.length > 1_000 ? 2 : 4.5) * uPlot.pxRatio;
  ctx.save();
  ctx.globalAlpha = 0.85;
  for (const { x, y, colour } of points) {
    ctx.fillStyle = colour;
    ctx.beginPath();
    ctx.arc(plot.valToPos(x, "x", true), plot.valToPos(y, "y", true), radius, 0, 2 * Math.PI);
    ctx.fill();
  }
  ctx.restore();
}

/** Returns a value that changes with the colour scheme, which a canvas does not follow by itself. */
function useSchemeChange() {
  const [isDark, setDark] = useState(null);
  useEffect(() => {
    const query = matchMedia("(prefers-color-scheme: dark)");
    query.onchange = () => setDark(query.matches);
    return () => { query.onchange = null; };
  }, []);
  return isDark;
}

/** @param {{ points: Point[], xScale: Scale, yScale: Scale, marked?: Task, label: string, describe: (task: Task) => string }} props */
export function Scatter({ points, xScale, yScale, marked, label, describe }) {
  const [width, box] = useWidth();
  const canvas = useRef(null);
  const [places, setPlaces] = useState([]);
  const [hovered, setHovered] = useState(null);
  const scheme = useSchemeChange();
  useLayoutEffect(() => {
    if (!width) return undefined;
    const style = getComputedStyle(box.current);
    const draw = (drawn) => {
      drawPoints(drawn, points);
      const pixel = (value, axis) => drawn.valToPos(value, axis, true) / uPlot.pxRatio;
      setPlaces(points.map(({ task, x, y }) => ({ task, left: pixel(x, "x"), top: pixel(y, "y") })));
    };
    // uPlot gets only the corners as data: its series have one colour each, and one value for each x.
    const plot = new uPlot({
      width, height: HEIGHT, legend: { show: false }, cursor: { show: false }, hooks: { draw: [draw] },
      scales: { x: { time: false, range: rangeOf(xScale) }, y: { range: rangeOf(yScale) } },
      axes: [
        { ...axisOf(xScale, style), size: 26, space: xScale.isNumeric ? 60 : 80 },
        { ...axisOf(yScale, style), size: (_, labels) => 14 + 7 * Math.max(3, ...(labels ?? []).map((text) => text.length)) },
      ],
      series: [{}, { paths: () => null, points: { show: false } }],
    }, [rangeOf(xScale), rangeOf(yScale)], canvas.current);
    return () => plot.destroy();
  }, [points, width, scheme]);

  const taskAt = ({ clientX, clientY }) => {
    const { x, y } = box.current.getBoundingClientRect();
    let nearest = { task: null, distance: REACH };
    for (const { task, left, top } of places) {
      const distance = Math.hypot(x + left - clientX, y + top - clientY);
      // The marked point wins over others that it covers.
      if (task === marked && distance < 4) return task;
      if (distance < nearest.distance) nearest = { task, distance };
    }
    return nearest.task;
  };
  const open = (event) => {
    const task = taskAt(event);
    if (task) location.hash = `#/jobs/${task.job.id}`;
  };
  const [mark, hover] = [marked, hovered].map((wanted) => places.find(({ task }) => task === wanted));
  return html`<div class=${hover ? "scatter pointing" : "scatter"} ref=${box} role="img" aria-label=${label}
    onClick=${open} onMouseMove=${(event) => setHovered(taskAt(event))} onMouseLeave=${() => setHovered(null)}>
    <div ref=${canvas}></div>
    ${mark && html`<span class="halo first" data-task=${marked.number} style=${inPixels({ left: mark.left, top: mark.top })}></span>`}
    ${hover && html`<span class="halo" style=${inPixels({ left: hover.left, top: hover.top })}></span>
      <span class="tip" style=${inPixels({ top: Math.min(hover.top, HEIGHT - 100), ...(hover.left > width / 2 ? { right: width - hover.left } : { left: hover.left }) })}>${describe(hovered)}</span>`}
  </div>`;
}
