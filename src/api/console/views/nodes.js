// The view of the nodes. It shows whether a machine can be switched off, and which resources are reserved and used.
import { html, useEffect, useState } from "../vendor/preact-htm.js";
import { ask, refresh, useData } from "../api.js";
import { byName, bytes, count, counted, moment, size } from "../format.js";
import { Links } from "../links.js";
import { Badge, Command, Confirm, Loaded } from "../parts.js";
import { RunningOn } from "../use.js";
import { isAdministrator } from "../viewer.js";

/** A bar with two values: what jobs have reserved, and what the machine uses. */
function Meter({ reserved, capacity, text, used = null, usedText = "" }) {
  const share = capacity > 0 ? Math.min(reserved / capacity, 1) : 0;
  return html`<div class="meter">
    <svg viewBox="0 0 100 10" preserveAspectRatio="none" aria-hidden="true">
      <rect class="room" width="100" height="10" /><rect class="reserved" width=${share * 100} height="10" />
      ${used !== null && html`<rect class="used" y="6" width=${Math.min(used, 1) * 100} height="4" />`}
    </svg><span>${text}</span>${usedText && html`<small>${usedText}</small>`}</div>`;
}

/** What would happen if the node went down now. */
function Impact({ node }) {
  const impact = useData(`/v1/nodes/${node.id}/impact`);
  return html`<${Loaded} from=${impact}>${({ jobs, records, members, safe }) => html`
    <ul class="impact">
      <li data-tone=${jobs.stuck ? "bad" : "good"}>${jobs.running === 0 ? "No job runs there."
        : `${counted(jobs.running, "job")} ${jobs.running === 1 ? "runs" : "run"} there. ${jobs.stuck ? `No other node can run ${count(jobs.stuck)} of them.` : "Other nodes can run all of them."}`}</li>
      <li data-tone=${records.only_here ? "bad" : "good"}>${records.only_here ? `${counted(records.only_here, "job record")} ${records.only_here === 1 ? "exists" : "exist"} only there, and would be lost.` : "No job record would be lost."}</li>
      <li data-tone=${members.majority ? "good" : "bad"}>${members.majority ? `The other ${counted(members.alive, "node")} are a majority.` : "The other nodes are no majority: jobs with --on-partition pause would wait."}</li>
    </ul>
    <p><b>${safe ? "The cluster can do without it." : "The cluster would lose something."}</b></p>`}<//>`;
}

function Actions({ node }) {
  // The dialog keeps the verb with which it was opened.
  const [asked, setAsked] = useState(null);
  const verb = ["down", "left"].includes(node.state) ? "Forget" : node.state === "draining" ? "Undrain" : "Drain";
  const drains = asked === "Undrain";
  const outdated = asked !== verb && `${node.name} is ${node.state} now.`;
  const close = () => setAsked(null);
  const forget = async () => {
    await ask(`/v1/nodes/${node.id}`, { method: "DELETE" });
    refresh();
  };
  const drain = async () => {
    await ask(`/v1/nodes/${node.id}/drain`, { method: drains ? "DELETE" : "POST" });
    refresh();
  };
  const dialog = () => {
    if (asked === "Forget") {
      return html`<${Confirm} title=${`Forget ${node.name}?`} action="Forget it" outdated=${outdated} onConfirm=${forget} onClose=${close}>
        <p>Do this only if the machine will not return. The other nodes then stop waiting for it.</p><${Impact} node=${node} /><//>`;
    }
    const title = drains ? `Let ${node.name} take jobs again?` : `Take ${node.name} out of service?`;
    // Only the node itself accepts this request, and this page may ask no other node.
    const command = `flockwork ${drains ? "undrain" : "drain"} ${node.name}`;
    return html`<${Confirm} title=${title} action=${node.is_self ? (drains ? "Undrain it" : "Drain it") : null} outdated=${outdated} onConfirm=${drain} onClose=${close}>
      ${!drains && html`<p>It finishes its jobs, hands their records to other nodes, and takes no new work. If it went down at once instead:</p><${Impact} node=${node} />`}
      ${!node.is_self && html`<p>Run <${Command} text=${command} /> or use <a href=${`${location.protocol}//${node.addresses.http}/#/nodes`}>its own console</a>.</p>`}<//>`;
  };
  return html`<button type="button" onClick=${() => setAsked(verb)}>${verb}…</button>${asked && dialog()}`;
}

function NodeRow({ node, isMarked }) {
  const { capacity, disk, load, slots } = node;
  const isGone = ["down", "left"].includes(node.state);
  const labels = Object.entries(node.labels).map(([name, value]) => `${name}=${value}`);
  return html`
    <tr data-row tabindex="-1" class=${isMarked ? "marked" : ""} data-state=${node.state}>
      <td class="title"><a href=${`#/nodes?node=${encodeURIComponent(node.name)}`}>${node.name}</a>${node.is_self && html`<small>this page</small>`}</td>
      <td class="state"><${Badge} state=${node.state} /><small>since ${moment(node.since)}</small></td>
      ${isGone ? html`<td colspan="4" class="quiet">There are no current figures.</td>` : html`
        <td><${Meter} reserved=${slots.used} capacity=${slots.total} text=${`${slots.used} of ${counted(slots.total, "slot")}`}
          usedText=${node.backlog ? `${counted(node.backlog, "job")} waiting` : ""} />
          ${capacity.gpus > 0 && html`<${Meter} reserved=${load.used.gpus} capacity=${capacity.gpus} text=${`${+load.used.gpus.toFixed(2)} of ${counted(capacity.gpus, "GPU")} reserved`} />`}</td>
        <td><${Meter} reserved=${load.used.cpus} capacity=${capacity.cpus} text=${`${+load.used.cpus.toFixed(2)} of ${counted(capacity.cpus, "CPU")} reserved`}
          used=${load.cpu} usedText=${`${Math.round(load.cpu * 100)} % in use`} /></td>
        <td><${Meter} reserved=${bytes(load.used.memory)} capacity=${bytes(capacity.memory)} text=${`${size(bytes(load.used.memory))} of ${size(bytes(capacity.memory))} reserved`}
          used=${1 - load.memory_available_bytes / Math.max(bytes(capacity.memory), 1)} usedText=${`${size(load.memory_available_bytes)} free`} /></td>
        <td>${disk && html`<${Meter} reserved=${disk.stored_bytes} capacity=${disk.size_bytes} text=${`${size(disk.stored_bytes)} of ${size(disk.size_bytes)}`}
          used=${1 - disk.free_bytes / Math.max(disk.size_bytes, 1)} usedText=${`${size(disk.free_bytes)} free`} />`}</td>`}
      <td class="labels">${labels.map((label) => html`<code key=${label}>${label}</code>`)}<small>${node.addresses.http} · ${node.version}</small></td>
      <td>${isAdministrator() && html`<${Actions} node=${node} />`}</td>
    </tr>`;
}

export function Nodes({ filters }) {
  const nodes = useData("/v1/nodes", 3_000);
  const marked = filters.get("node");
  useEffect(() => {
    scrollTo(0, 0);
  }, [marked]);
  return html`
    <h1>Nodes</h1>
    <p class="lead">All nodes are equal. Jobs <i class="swatch reserved"></i> reserve slots, CPUs and memory, and keep files on the disks. The thin line <i class="swatch used"></i> is what the whole machine uses.</p>
    <${Links} />
    <${Loaded} from=${nodes}>${({ nodes: list, warnings }) => html`
      ${warnings.map((warning) => html`<p class="notice" key=${warning}>${warning}</p>`)}
      ${list.filter((node) => node.name === marked && node.state !== "left").map((node) => html`<${RunningOn} key=${node.id} node=${node} />`)}
      <section class="panel"><table class="nodes">
        <thead><tr><th>node</th><th>state</th><th>slots</th><th>CPUs</th><th>memory</th><th>disk</th><th>labels</th><th><span class="only-read">action</span></th></tr></thead>
        <tbody>${[...list].sort((a, b) => byName(a.name, b.name)).map((node) => html`<${NodeRow} key=${node.id} node=${node} isMarked=${node.name === marked} />`)}</tbody>
      </table></section>`}<//>`;
}
