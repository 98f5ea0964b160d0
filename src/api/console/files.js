// `Files` lists the files that a job has left, with downloads and previews, for the page of the job.
//
// - A file never runs as a page or a script. It becomes a picture only if it begins like a PNG or JPEG file.
// - Any other file is shown as text or not at all, whatever its name is.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { askForBytes, filePath, urlOf, useData } from "./api.js";
import { counted, nameOf, size } from "./format.js";
import { Command, Loaded, Panel, Problem } from "./parts.js";

/** @typedef {{ path: string, size: number }} File */

const PAGE = 100;
const MAX_PICTURE_BYTES = 16 << 20;
const MAX_TEXT_BYTES = 64 << 10;
/** This many pictures are shown without a click. */
const OPEN_PICTURES = 4;
const SIGNATURES = [["image/png", [0x89, 0x50, 0x4e, 0x47]], ["image/jpeg", [0xff, 0xd8, 0xff]]];

/** @param {File} file */
const mayBePicture = (file) => /\.(png|jpe?g)$/i.test(file.path) && file.size <= MAX_PICTURE_BYTES;

/** The content security policy allows pictures only as `data:` URLs. @param {Blob} blob @returns {Promise<string>} */
const dataUrlOf = (blob) => new Promise((resolve, reject) => {
  const reader = Object.assign(new FileReader(), { onload: () => resolve(reader.result), onerror: () => reject(reader.error) });
  reader.readAsDataURL(blob);
});

/** @param {string} id @param {File} file @returns {Promise<{ picture?: string, text?: string }>} */
async function readPreview(id, file) {
  const bytes = await askForBytes(filePath(id, file.path), mayBePicture(file) ? file.size : MAX_TEXT_BYTES);
  const [type] = SIGNATURES.find(([, signature]) => signature.every((byte, at) => bytes[at] === byte)) ?? [];
  if (type && bytes.length === file.size) return { picture: await dataUrlOf(new Blob([bytes], { type })) };
  return type || bytes.includes(0) ? {} : { text: new TextDecoder().decode(bytes.subarray(0, MAX_TEXT_BYTES), { stream: true }) };
}

/** @param {{ id: string, file: File }} props */
function Preview({ id, file }) {
  const [preview, setPreview] = useState({});
  useEffect(() => {
    readPreview(id, file).then((data) => setPreview({ data }), (error) => setPreview({ error }));
  }, []);
  return html`<${Loaded} from=${preview}>${({ picture, text }) => {
    if (picture) return html`<img src=${picture} alt=${file.path} onError=${() => setPreview({ data: {} })} />`;
    if (!text) return html`<p class="quiet">Only text, and valid PNG and JPEG files of up to ${size(MAX_PICTURE_BYTES)}, have a preview.</p>`;
    return html`<pre tabindex="0" role="region" aria-label=${file.path}>${text}</pre>
      ${file.size > MAX_TEXT_BYTES && html`<small>Only the first ${size(MAX_TEXT_BYTES)} are shown.</small>`}`;
  }}<//>`;
}

/** @param {{ id: string, file: File, startsOpen: boolean }} props */
function Entry({ id, file, startsOpen }) {
  const [isOpen, setOpen] = useState(startsOpen);
  return html`<li>
    <p><a href=${urlOf(filePath(id, file.path))} download=${file.path.split("/").pop()} title="Download">${file.path}</a>
      <span class="quiet">${size(file.size)}</span>
      ${file.size > 0 && html`<button type="button" aria-expanded=${isOpen} aria-label=${`Preview ${file.path}`} onClick=${() => setOpen(!isOpen)}>${isOpen ? "hide" : "preview"}</button>`}</p>
    ${isOpen && html`<${Preview} id=${id} file=${file} />`}</li>`;
}

/** @param {{ job: import("./lists.js").Job }} props */
export function Files({ job }) {
  const { data, error } = useData(`/v1/jobs/${job.id}/files`, 60_000);
  const [limit, setLimit] = useState(PAGE);
  const files = data?.files ?? [];
  if (!files.length && !error) return null;
  const open = files.filter((file) => file.size > 0 && mayBePicture(file)).slice(0, OPEN_PICTURES);
  return html`<${Panel} title="Files" aside=${html`<${Command} text=${`flockwork fetch ${nameOf(job)}`} />`}>
    <${Problem} error=${error} />
    <ul class="files">${files.slice(0, limit).map((file) => html`<${Entry} key=${file.path} id=${job.id} file=${file} startsOpen=${open.includes(file)} />`)}</ul>
    ${files.length > limit && html`<button type="button" class="link" onClick=${() => setLimit(limit + PAGE)}>${counted(files.length - limit, "more file")}</button>`}<//>`;
}
