// Reads one page of the key list or of a search. The server may send such a page in several parts.

import { getJson } from "./api.js";

/** The characters that end a folder's name. */
export const DELIMITERS = "/:";

const PAGE_ENTRIES = 100;

/** Returns whether a search is for a pattern, as with `mokv list --match`, and not for a part of a name. */
export const isPattern = (search) => /[*?]/.test(search ?? "");

/**
 * Yields the page each time that it has grown: first its folders, then its keys.
 * @param {{ prefix: string, search: string | null, page: string | null }} place `page` is the `next` of another page
 * @returns {AsyncGenerator<{ folders: any[], items: any[], revision: number, next: string | null, isDone: boolean }>}
 */
export async function* readPage({ prefix, search, page }, signal) {
  const filter = isPattern(search) ? { match: search } : { search };
  const first = search ? { prefix, ...filter } : { prefix, delimiters: DELIMITERS, only: "folders" };
  const queryOf = (parameters) => `?${new URLSearchParams(parameters)}`;
  // Keep the query as text. Parsing it would damage the cursor of a key that is not UTF-8.
  let query = page?.startsWith("?") ? page : queryOf(first);
  const folders = [];
  const items = [];
  let isDone = false;
  while (!isDone) {
    const limited = `${query.replace(/&limit=\d+/, "")}&limit=${PAGE_ENTRIES - folders.length - items.length}`;
    const { prefixes = [], items: more, revision, next } = await getJson(`kv${limited}`, {}, signal);
    folders.push(...prefixes);
    items.push(...more);
    if (next) query = next;
    else if (query.includes("&only=folders")) query = queryOf({ ...first, only: "keys", revision });
    else query = null;
    isDone = query === null || folders.length + items.length >= PAGE_ENTRIES;
    yield { folders, items, revision, next: query, isDone };
  }
}
