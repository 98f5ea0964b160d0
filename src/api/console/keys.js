// Lets users move through the console without a mouse.
import { html } from "./vendor/preact-htm.js";

const KEYS = [
  ["j, k", "next and previous row"], ["Enter", "open the row"], ["x", "select the row"], ["Esc", "back"], ["/", "search"],
  ["g then n, j, o, u, r, m", "go to Now, Jobs, Nodes, Usage, Ring or Merges"], ["arrow keys", "move between the bars of the timeline"],
  ["?", "this list"],
];
const PLACES = { n: "#/", j: "#/jobs", o: "#/nodes", u: "#/usage", r: "#/ring", m: "#/merges" };

export const KeyList = () => html`<dl class="keys">${KEYS.map(([key, meaning]) => html`<div key=${key}><dt><kbd>${key}</kbd></dt><dd>${meaning}</dd></div>`)}</dl>`;

const isTyping = (target) => target.matches("input:not([type=checkbox]), select, textarea");

/** Handles the keys. `showKeys` opens the list of all keys. */
export function listenToKeys(showKeys) {
  let wasG = false;
  addEventListener("keydown", (event) => {
    const { key, target, ctrlKey, metaKey, altKey } = event;
    if (ctrlKey || metaKey || altKey || document.querySelector("dialog[open]")) return;
    if (isTyping(target)) {
      if (key === "Escape") target.blur();
      return;
    }
    const afterG = wasG;
    wasG = key === "g";
    if (afterG && PLACES[key]) {
      location.hash = PLACES[key];
      return;
    }
    const rows = [...document.querySelectorAll("[data-row]")];
    const at = rows.indexOf(document.activeElement.closest("[data-row]"));
    const handlers = {
      j: () => rows[Math.min(at + 1, rows.length - 1)]?.focus(),
      k: () => rows[Math.max(at - 1, 0)]?.focus(),
      x: () => rows[at]?.querySelector("input[type=checkbox]")?.click(),
      Enter: () => target === rows[at] && rows[at].querySelector("a")?.click(),
      Escape: () => history.length > 1 && location.hash.length > 2 && history.back(),
      "/": () => document.querySelector("input[type=search]")?.focus(),
      "?": showKeys,
    };
    if (!handlers[key]) return;
    if (key !== "Enter") event.preventDefault();
    handlers[key]();
  });
}
