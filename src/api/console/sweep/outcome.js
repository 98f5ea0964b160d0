// Reads the results and the run times of ended tasks.
import { ask } from "../api.js";
import { readJson, resultCells } from "./cells.js";

/** @typedef {import("../lists.js").Job} Job */
/**
 * @typedef {object} Outcome
 * @property {import("./cells.js").Cells} [results]
 * @property {string} [gap] why there are no results, as it follows the word "tasks"
 * @property {string} [seconds]
 * @property {string} [reason] why the job is in its state
 */

export const NO_RESULT = "without a result or a JSON file of --out";
const GAPS = {
  no_result: NO_RESULT,
  expired: "that have expired",
  removed: "whose files were removed",
  several_files: "with several JSON files, of which none counts",
  too_large: "with a result of more than 1 MiB",
  no_text: "with a result that is no text",
};

/** With large results, returns only those of the first jobs. @param {Job[]} jobs @returns {Promise<(Outcome | Error)[]>} */
export async function readOutcomes(jobs) {
  const { results } = await ask(`/v1/results?jobs=${jobs.map(({ id }) => id).join(",")}`);
  return results.map(({ text, from_file: isFile, seconds, reason, error, ...found }) => {
    if (error) return new Error(error);
    const gap = isFile && !readJson(text) ? "with a JSON file that is invalid" : GAPS[found.gap];
    return { results: gap ? undefined : resultCells(text), gap, seconds: seconds?.toFixed(3) ?? "", reason };
  });
}
