// Reads and writes single keys. All writes are conditional and fail if the key has changed since it was read.

import { apiUrl, getJson, Problem, send } from "./api.js";

/** Maximum size of a displayed value. Larger values would slow down the page, so they can only be downloaded. */
export const SHOWN_BYTES_MAX = 256 * 1024;

/**
 * @typedef {{
 *   key: string, revision: number, read_at: number, created: number, version: number, ttl_ms: number, lease: string | null,
 *   bytes: number, isText: boolean,
 * }} Pair A key's metadata. `read_at` is the store revision at the time of the read.
 */

/** Returns a value's URL. The key goes in the query string, because browsers would normalize a path like `a/../b`. */
export function valueUrl(key, revision) {
  return apiUrl("kv", { key, revision });
}

/**
 * Fetches a key's metadata without its value.
 * @returns {Promise<Pair | null>} null if the key does not exist
 */
export async function describe(key, signal) {
  let answer;
  try {
    answer = await send("HEAD", valueUrl(key), { signal });
  } catch (problem) {
    if (problem instanceof Problem && problem.status === 404) return null;
    throw problem;
  }
  const number = (name) => Number(answer.headers.get(name) ?? 0);
  return {
    key,
    revision: number("mokv-mod-revision"),
    read_at: number("mokv-revision"),
    created: number("mokv-create-revision"),
    version: number("mokv-version"),
    ttl_ms: number("mokv-ttl-ms"),
    lease: answer.headers.get("mokv-lease"),
    bytes: number("content-length"),
    isText: (answer.headers.get("content-type") ?? "").startsWith("text/plain"),
  };
}

/**
 * Fetches a key's value. The result's `text` is null if the value is binary or too large to display.
 * @param {number} [revision] the revision to read, by default the latest
 * @returns {Promise<{ revision: number, body: Blob, text: string | null }>}
 */
export async function read(key, revision, signal) {
  const answer = await send("GET", valueUrl(key, revision), { signal });
  const body = await answer.blob();
  return { revision: Number(answer.headers.get("mokv-mod-revision")), body, text: await textOf(body) };
}

/**
 * Fetches the value that a key had at an earlier point, from the history, the kept versions or the backup.
 * @param {{ revision: number } | { time_ms: number }} point
 * @returns {Promise<{ revision: number, expires: boolean, body: Blob, text: string | null }>}
 */
export async function recall(key, point, signal) {
  const [found] = (await getJson("history", { key, values: 1, ...point }, signal)).changes;
  if (!found) throw new Error("The key did not exist then.");
  const body = new Blob([found.value ?? Uint8Array.from(atob(found.value_base64), (byte) => byte.charCodeAt(0))]);
  return { revision: found.mod_revision, expires: found.expires, body, text: await textOf(body) };
}

/** Decodes a value as UTF-8, keeping any byte order mark. Returns null if the value is invalid UTF-8 or too large. */
async function textOf(body) {
  if (body.size > SHOWN_BYTES_MAX) return null;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(await body.arrayBuffer());
  } catch {
    return null;
  }
}

function conditionOf(revision) {
  return revision === 0 ? { "if-none-match": "*" } : { "if-match": `"${revision}"` };
}

/**
 * Writes a value only if the key is still at `revision`, where 0 means that the key must not exist. The existing TTL or
 * lease is kept unless `ttl` is given. An empty `ttl` removes it.
 * @returns {Promise<number>} the new revision
 */
export async function write(key, value, revision, ttl) {
  const url = apiUrl("kv", { key, ttl, keep_ttl: ttl === undefined && revision !== 0 ? 1 : null });
  const body = value instanceof Blob ? value : new Blob([value]);
  const answer = await send("PUT", url, { headers: conditionOf(revision), body });
  return (await answer.json()).revision;
}

export async function remove(key, revision) {
  await send("DELETE", valueUrl(key), { headers: conditionOf(revision) });
}

export function isConflict(problem) {
  return problem instanceof Problem && problem.status === 412;
}
