// Shows the reason for the state of a job, with the names of other jobs in place of their ids, and with local times.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { ask, usePolled } from "./api.js";
import { asTyped, nameOf, shortId, withMoments } from "./format.js";

const ID = /\b[0-9a-f]{32}\b/g;
const MAX_NAMED = 20;

/** @param {string} reason @param {Map<string, string>} names by id @returns {string} */
export const withNames = (reason, names) => asTyped(withMoments(reason).replace(ID, (id) => names.get(id) ?? id));

/** Reads the names of the jobs for which one waits. @param {{ id: string, spec: object } | null} job @returns {Map<string, string>} */
export function useAwaitedNames(job) {
  const [names, setNames] = useState(new Map());
  useEffect(() => {
    const ids = (job?.spec.after ?? []).slice(0, MAX_NAMED).map((text) => text.split(":")[0]);
    const read = (id) => ask(`/v1/jobs/${id}`).then((other) => [id, (other.flow && other.name) || nameOf(other)], () => [id, shortId(id)]);
    Promise.all(ids.map(read)).then((found) => setNames((old) => new Map([...old, ...found])));
  }, [job?.id]);
  return names;
}

/** Only the explanation names the step that holds a flow up. @param {{ flow: { id: string, reason: string } }} props */
const RunningFlow = ({ flow }) => withMoments(usePolled(`/v1/jobs/${flow.id}/explain`, 5_000).data?.reason ?? flow.reason);

/** @param {{ job: object, names: Map<string, string> }} props */
export const Reason = ({ job, names }) => (job.steps && job.state === "running" ? html`<${RunningFlow} flow=${job} />` : withNames(job.reason, names));
