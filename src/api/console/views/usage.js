// The view of the usage. It shows who has used the cluster on which day, as stacked bars and as tables.
import { html } from "../vendor/preact-htm.js";
import { usePolled } from "../api.js";
import { NO_TOKEN, byName, count, counted, moment, nodeNow } from "../format.js";
import { Loaded, Panel, useWidth } from "../parts.js";

// The node asks all members for each response.
const INTERVAL_MS = 60_000;
const DAY_MS = 86_400_000;
const PERIODS = new Map([7, 30, 90].map((days) => [String(days), `${days} days`]));
const MEASURES = new Map([["slot_seconds", "slot time"], ["cpu_seconds", "CPU time"], ["gpu_seconds", "GPU time"]]);
// The style sheet has eight colours. The users with the least usage share the last one, which is grey.
const LAST_COLOUR = 7;
const [LEFT, TOP, BOTTOM, HEIGHT] = [60, 10, 250, 272];
const DATE_WIDTH = 80;

const dateOf = (time) => new Date(time).toISOString().slice(0, 10);
const sum = (rows, field) => rows.reduce((total, row) => total + row[field], 0);
const unitOf = (seconds) => (seconds >= 3600 ? [3600, "h"] : seconds >= 60 ? [60, "min"] : [1, "s"]);
const amount = (seconds, [length, name] = unitOf(seconds)) => `${count(+(seconds / length).toFixed(1))} ${name}`;

/** Groups the rows by user, the largest first. Colours go by name, so that they stay when the order changes. */
function usersOf(rows, measure) {
  const users = [...Map.groupBy(rows, (row) => row.person ?? NO_TOKEN)].map(([name, own]) => ({ name, rows: own, colour: LAST_COLOUR }));
  users.sort((a, b) => sum(b.rows, measure) - sum(a.rows, measure) || byName(a.name, b.name));
  users.slice(0, LAST_COLOUR).sort((a, b) => byName(a.name, b.name)).forEach((user, at) => { user.colour = at; });
  return users;
}

/** Returns round values from 0 to at least `most` seconds, with their labels. */
function ticksUpTo(most) {
  const unit = unitOf(most);
  const power = 10 ** Math.floor(Math.log10(most / unit[0] / 5));
  const step = [1, 2, 5, 10].map((factor) => factor * power * unit[0]).find((length) => most / length <= 5);
  return Array.from({ length: Math.ceil(most / step) + 1 }, (_, at) => ({ value: at * step, text: amount(at * step, unit) }));
}

function Chart({ users, first, days, measure }) {
  const [width, box] = useWidth();
  const totals = new Array(days).fill(0);
  const parts = users.flatMap((user) => user.rows.map((row) => {
    const at = (Date.parse(row.day) - first) / DAY_MS;
    totals[at] += row[measure];
    return { user, row, at, top: totals[at] };
  }));
  const ticks = ticksUpTo(Math.max(1, ...totals));
  const y = (value) => BOTTOM - (value / ticks.at(-1).value) * (BOTTOM - TOP);
  const pitch = (width - LEFT - DATE_WIDTH / 2) / days;
  const hasLabel = (at) => (days - 1 - at) % Math.ceil(DATE_WIDTH / pitch) === 0;
  return html`<div class="usage-chart" ref=${box}>${pitch > 0 && html`
    <svg width=${width} height=${HEIGHT} role="img" aria-label=${`The ${MEASURES.get(measure)} by user and day. The tables have the figures.`}>
      ${ticks.map(({ value, text }) => html`<line class="tick" x1=${LEFT} x2=${LEFT + days * pitch} y1=${y(value)} y2=${y(value)} />
        <text x=${LEFT - 6} y=${y(value) + 4} text-anchor="end">${text}</text>`)}
      ${totals.map((_, at) => hasLabel(at) && html`<text x=${LEFT + (at + 0.5) * pitch} y=${HEIGHT - 6} text-anchor="middle">${dateOf(first + at * DAY_MS)}</text>`)}
      ${parts.map(({ user, row, at, top }) => html`<rect data-colour=${user.colour} x=${LEFT + (at + 0.15) * pitch} width=${pitch * 0.7}
        y=${y(top)} height=${BOTTOM - y(row[measure])}><title>${user.name}, ${dateOf(row.day)}: ${amount(row[measure])}</title></rect>`)}
    </svg>`}</div>`;
}

const Swatch = ({ user }) => html`<i class="swatch" data-colour=${user.colour}></i>`;

/** A table with the sums of groups of rows. `groups` has pairs of a label and its rows. */
const Sums = ({ heading, groups }) => html`<div class="sheet" tabindex="0" role="region" aria-label=${`Usage by ${heading}`}><table>
  <thead><tr><th>${heading}</th><th>jobs</th>${[...MEASURES.values()].map((name) => html`<th>${name}</th>`)}</tr></thead>
  <tbody>${groups.map(([label, rows]) => html`<tr><td>${label}</td><td>${count(sum(rows, "jobs"))}</td>
    ${[...MEASURES.keys()].map((field) => html`<td>${amount(sum(rows, field))}</td>`)}</tr>`)}</tbody></table></div>`;

function Report({ usage, days, measure }) {
  const last = Math.floor(nodeNow() / DAY_MS) * DAY_MS;
  const first = last - (days - 1) * DAY_MS;
  const rows = usage.days.filter((row) => Date.parse(row.day) >= first && Date.parse(row.day) <= last);
  const users = usersOf(rows, measure);
  return html`
    ${Date.parse(usage.complete_since) > first && html`<p class="notice">These figures are complete since ${moment(usage.complete_since)}. Earlier usage may be missing.</p>`}
    ${usage.missing.length > 0 && html`<p class="notice">These nodes did not answer, so their latest usage may be missing: ${usage.missing.join(", ")}</p>`}
    ${rows.length === 0 ? html`<p class="quiet">No usage was counted in these ${counted(days, "day")}.</p>` : html`
      <${Chart} users=${users} first=${first} days=${days} measure=${measure} />
      <${Sums} heading="user" groups=${users.map((user) => [html`<${Swatch} user=${user} /> ${user.name}`, user.rows])} />
      <details><summary>Show each day as a table</summary>
        <${Sums} heading="day and user" groups=${rows.toReversed().map((row) => [`${dateOf(row.day)} ${row.person ?? NO_TOKEN}`, [row]])} /></details>`}`;
}

export function Usage({ filters }) {
  const usage = usePolled(`/v1/usage?since=${Math.max(...PERIODS.keys())}days`, INTERVAL_MS);
  const chosen = {
    days: PERIODS.has(filters.get("days")) ? filters.get("days") : "30",
    measure: MEASURES.has(filters.get("measure")) ? filters.get("measure") : "slot_seconds",
  };
  const choice = (name, options) => html`<span class="choice" role="group" aria-label=${name}>${[...options].map(([value, text]) => html`
    <a key=${value} href=${`#/usage?${new URLSearchParams({ ...chosen, [name]: value })}`} aria-current=${value === chosen[name]}>${text}</a>`)}</span>`;
  return html`
    <h1>Usage</h1>
    <p class="lead">Running, removed and expired jobs count too. A day begins at 00:00 UTC.</p>
    <${Panel} title="By user and day" aside=${[choice("measure", MEASURES), choice("days", PERIODS)]}>
      <${Loaded} from=${usage}>${(data) => html`<${Report} usage=${data} days=${Number(chosen.days)} measure=${chosen.measure} />`}<//><//>`;
}
