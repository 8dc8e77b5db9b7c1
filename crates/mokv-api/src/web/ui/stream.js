// Subscribes to changes using server-sent events. Browsers allow only six HTTP/1 connections per server across all
// tabs, so each tab opens at most one stream and closes it while hidden.

import { apiUrl, getJson, Problem, send } from "./api.js";

/** Maximum number of missed revisions to replay when a tab becomes visible again. A larger backlog is skipped. */
const REVISIONS_MAX = 10_000;

const RETRY_MS = 2_000;

let endPrevious = () => {};

/**
 * Streams the changes in `range`, starting after the revision `after`. If some changes had to be skipped, `onGap` is
 * called with the last revision received.
 * @param {{ key?: string, prefix?: string }} range
 * @param {{
 *   after?: number,
 *   onChanges: (changes: any[]) => void,
 *   onGap?: (after: number) => void,
 *   onState?: (state: "open" | "waiting", problem?: Error) => void,
 * }} callbacks
 * @param {AbortSignal} signal ends the stream
 */
export function follow(range, { after, onChanges, onGap = () => {}, onState = () => {} }, signal) {
  endPrevious();
  /** The last fully received revision, or null to start with the next change. */
  let last = after ?? null;
  let source = null;
  let timer = 0;

  const close = () => {
    clearTimeout(timer);
    source?.close();
    source = null;
  };
  const skip = () => {
    if (last !== null) onGap(last);
    last = null;
  };
  const open = () => {
    close();
    const url = apiUrl("watch", { ...range, revision: last === null ? null : last + 1 });
    const opened = new EventSource(url);
    source = opened;
    const received = (event) => {
      // Advance `last` only if the event has an ID. The server sends the ID with the final part of each revision.
      if (event.lastEventId !== "") last = Number(event.lastEventId);
      onState("open");
      return JSON.parse(event.data);
    };
    opened.addEventListener("progress", received);
    opened.addEventListener("change", (event) => onChanges(received(event).changes));
    opened.addEventListener("reset", () => {
      // Reconnect to avoid downloading the full key list that the server sends after a reset.
      skip();
      open();
    });
    opened.onerror = () => {
      onState("waiting");
      if (opened.readyState === EventSource.CLOSED) timer = setTimeout(explain, RETRY_MS, url);
    };
  };
  // Repeats a failed stream request with `fetch` to get the error, because `EventSource` does not expose it.
  const explain = async (url) => {
    const probe = new AbortController();
    try {
      await send("GET", url, { signal: probe.signal });
    } catch (problem) {
      if (problem instanceof Problem && problem.status === 410) skip();
      else onState("waiting", problem);
    }
    probe.abort();
    if (source !== null) open();
  };
  const resume = async () => {
    if (last !== null) {
      const status = await getJson("status", {}, signal).catch(() => null);
      if (status && status.revision - last > REVISIONS_MAX) skip();
    }
    if (!document.hidden && !signal.aborted && source === null) open();
  };
  const end = new AbortController();
  const either = { signal: end.signal };
  document.addEventListener("visibilitychange", () => (document.hidden ? close() : resume()), either);
  endPrevious = () => {
    end.abort();
    close();
  };
  signal.addEventListener("abort", endPrevious, either);
  if (!document.hidden) open();
}
