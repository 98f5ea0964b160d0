// Knows who looks at the page, so that views show only the buttons which that person may use. The node checks each request anyway.

let viewer = { name: null, role: "read" };

/** Notes the sender of the requests, from `/v1/summary`. @param {{ name: string | null, role: string }} known */
export function noteViewer(known) {
  viewer = known;
}

export const isAdministrator = () => viewer.role === "admin";

/** Returns whether the viewer may cancel, pause or retry a job. @param {string | null | undefined} submitter */
export const mayChangeJobOf = (submitter) => isAdministrator() || (viewer.role === "submit" && submitter === viewer.name);
