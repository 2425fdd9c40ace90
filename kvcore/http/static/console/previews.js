/**
 * The beginning of small values in the list of keys.
 *
 * A listing with `values=true` would also load the large values. So the listing gives only the sizes, and a batch then
 * reads the small values whose rows are on the screen.
 */

import { request } from "./api.js";
import { hasPassed } from "./clock.js";
import { byId, element } from "./elements.js";
import { FROM_STORE } from "./entries.js";
import { formatLine } from "./format.js";
import { findRawMembers } from "./json.js";
import { sleep } from "./polling.js";
import { getCharset } from "./value.js";

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

const MAX_VALUE_BYTES = 1024;
const MAX_KEY_CHARACTERS = 1024;
const MAX_CHARACTERS = 120;
/** More than a batch of small values needs, even if every character of its keys is escaped. */
const MAX_RESPONSE_BYTES = 512 * 1024;
/** The depth of `value` in `{"data": [{"value": …}]}`. */
const VALUE_DEPTH = 3;
const MIN_PAUSE_MS = 250;
const RETRY_MS = 5000;
const BINARY = { remark: "binary" };

/** The key of each preview. @type {WeakMap<Element, KeyMetadata>} */
const keys = new WeakMap();
/** The previews on the screen that wait for their values. @type {Set<Element>} */
const waiting = new Set();
let isLoading = false;
/** Shrinks if the node has a lower `limits.batch_operations`. */
let batchSize = 50;

const observer = new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) {
    if (isIntersecting) waiting.add(target);
    else waiting.delete(target);
  }
  if (!isLoading) void loadWaiting();
});

/**
 * Add a preview to the row of a key, or renew the preview because the key has changed.
 *
 * @param {Element} row
 * @param {KeyMetadata} metadata
 */
export function renewPreview(row, metadata) {
  const { key, size, media_type: mediaType } = metadata;
  // The old text stays until the new text arrives, so that a counter does not flicker.
  const preview = row.querySelector(".preview") ?? row.appendChild(element("span", { class: "preview", "aria-hidden": "true" }));
  stopWaiting(preview);

  if (size <= MAX_VALUE_BYTES && key.length <= MAX_KEY_CHARACTERS) {
    keys.set(preview, { ...metadata });
    observer.observe(preview);
  } else {
    keys.delete(preview);
    show(preview, describeType(mediaType));
  }
}

/** Stop watching the rows of a list that is being replaced. */
export function forgetPreviews() {
  observer.disconnect();
  waiting.clear();
}

/** @param {Element} preview */
function stopWaiting(preview) {
  observer.unobserve(preview);
  waiting.delete(preview);
}

/** Send one batch at a time. The slower the node responds, the longer the pause. */
async function loadWaiting() {
  isLoading = true;
  while (waiting.size > 0) {
    const startedAt = performance.now();
    const previews = [...waiting].slice(0, batchSize);
    previews.forEach(stopWaiting);

    await load(previews.filter((preview) => preview.isConnected && keys.has(preview)));
    await sleep(Math.max(MIN_PAUSE_MS, 2 * (performance.now() - startedAt)));
  }
  isLoading = false;
}

/** @param {Element[]} previews */
async function load(previews) {
  if (previews.length === 0) return;

  let needsOtherToken = false;
  // The user has not asked for these values, so a failure gets no message.
  const contents = await readContents(previews.map((preview) => keys.get(preview))).catch((error) => {
    if (error.status === 413) batchSize = Math.ceil(previews.length / 2);
    needsOtherToken = error.status === 401 || error.status === 403;
    return previews.map(() => null);
  });
  previews.forEach((preview, index) => {
    if (!keys.has(preview)) return; // the value has become large in the meantime
    show(preview, contents[index] ?? { remark: "not loaded" });

    const retry = () => observer.observe(preview);
    if (needsOtherToken) document.addEventListener("tokenchange", retry, { once: true });
    else if (contents[index] === null) setTimeout(retry, RETRY_MS);
  });
}

/** @typedef {{text?: string, remark?: string}} Content the value, or a remark in its place */

/**
 * @param {KeyMetadata[]} listed
 * @returns {Promise<(Content | null)[]>} null for a key that the node cannot read at the moment
 */
async function readContents(listed) {
  const response = await request("/batch", {
    method: "POST",
    // The listing comes from the store, and the cache may still have an older value.
    headers: { "Content-Type": "application/json", ...FROM_STORE },
    body: JSON.stringify({ operations: listed.map(({ key }) => ({ op: "get", key })) }),
    isBackground: true,
  });
  const text = await readSmallBody(response);
  if (text === null) return readInHalves(listed);

  const jsonValues = findRawMembers(text, "value", VALUE_DEPTH); // `JSON.parse` would round large numbers
  return JSON.parse(text).data.map((result, index) => {
    const json = "value" in result ? jsonValues.next().value : null;
    if (result.problem) return describeProblem(result.problem, listed[index]);
    if (result.version < listed[index].version) return null; // the user's own write is still in the queue
    return json === null ? describeBytes(result.value_base64, result.media_type) : { text: joinLines(json) };
  });
}

/**
 * Split a batch in which a value has become large, so that the other values are still shown.
 *
 * @param {KeyMetadata[]} listed
 */
async function readInHalves(listed) {
  if (listed.length === 1) return [describeType(listed[0].media_type)];

  const middle = Math.ceil(listed.length / 2);
  const first = await readContents(listed.slice(0, middle));
  const second = await readContents(listed.slice(middle));
  return [...first, ...second];
}

/**
 * @param {{type: string}} problem
 * @param {KeyMetadata} metadata
 * @returns {Content | null}
 */
function describeProblem({ type }, { expires_at: expiresAt }) {
  if (type.endsWith("unreadable-value")) return { remark: "unreadable" };
  if (hasPassed(expiresAt)) return { remark: "expired" };
  return type.endsWith("key-not-found") ? { remark: "not found" } : null;
}

/** @param {string} json */
function joinLines(json) {
  return json.split("\n").map((line) => line.trim()).join(" ").trim();
}

/**
 * Return the text of a response, or null if the response is large. A value can grow after it was listed.
 *
 * @param {Response} response
 */
function readSmallBody(response) {
  let bytes = 0;
  const limit = new TransformStream({
    transform(chunk, controller) {
      bytes += chunk.length;
      if (bytes > MAX_RESPONSE_BYTES) throw new RangeError("a value has grown");
      controller.enqueue(chunk);
    },
  });
  return new Response(response.body.pipeThrough(limit)).text().catch((error) => {
    if (bytes > MAX_RESPONSE_BYTES) return null;
    throw error;
  });
}

/**
 * @param {string} base64
 * @param {string} mediaType
 * @returns {Content}
 */
function describeBytes(base64, mediaType) {
  if (base64 === "") return { remark: "empty" };

  const bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
  try {
    const text = new TextDecoder(getCharset(mediaType), { fatal: true }).decode(bytes);
    return text.includes("\0") ? BINARY : { text };
  } catch (error) {
    const isCharsetUnknown = error instanceof RangeError;
    return isCharsetUnknown ? describeType(mediaType) : BINARY;
  }
}

/** @param {string} mediaType of a value that is too large, or in an unknown charset */
function describeType(mediaType) {
  const [essence] = mediaType.split(";");
  return essence === "application/octet-stream" ? BINARY : { remark: essence };
}

/**
 * @param {Element} preview
 * @param {Content} content
 */
function show(preview, { text, remark }) {
  const characters = Array.from(text ?? remark);
  const ellipsis = characters.length > MAX_CHARACTERS ? "…" : "";
  preview.textContent = formatLine(characters.slice(0, MAX_CHARACTERS).join("") + ellipsis);
  preview.classList.toggle("remark", text === undefined);
  describeRow(preview.parentElement);
}

/**
 * Give the value in the row of a key to screen readers, which skip the columns, but only if values are shown.
 *
 * @param {Element} row
 */
export function describeRow(row) {
  const description = (byId("show-values").checked && row.querySelector(".preview")?.textContent) || null;
  if (row.children[0].ariaDescription !== description) row.children[0].ariaDescription = description;
}
