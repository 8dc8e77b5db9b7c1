// Polls the cluster diagnostics, the same data that `mokv doctor` shows. All screens share one polling loop.

import { getJson, noAnswer } from "./api.js";
import { repeat } from "./refresh.js";

const INTERVAL_MS = 2_000;

/** Time without an answer after which the last poll is out of date. A node waits about 1 s for the other nodes. */
const OVERDUE_MS = 5_000;

/**
 * @typedef {{
 *   findings: any[], nodes: any[], events: any[], voters: number, tolerates: number,
 *   problem: Error | null, read_ms: number,
 * }} Cluster `read_ms` is the time of the last successful poll. `problem` is set if the latest poll failed or
 * is overdue.
 */

/** @type {Cluster} */
const UNKNOWN = { findings: [], nodes: [], events: [], voters: 0, tolerates: 0, problem: null, read_ms: 0 };

let newest = UNKNOWN;

/** @type {Set<(cluster: Cluster) => void>} */
const readers = new Set();

/** Subscribes `reader` to cluster state updates. Calls it immediately if the state is already known. */
export function onCluster(reader, signal) {
  readers.add(reader);
  signal.addEventListener("abort", () => readers.delete(reader));
  if (newest.read_ms > 0) reader(newest);
}

export function newestCluster() {
  return newest;
}

export function readCluster(signal) {
  newest = UNKNOWN;
  const publish = (cluster) => {
    if (signal.aborted) return;
    newest = cluster;
    readers.forEach((reader) => reader(newest));
  };
  const read = async () => {
    const overdue = setTimeout(() => publish({ ...newest, problem: noAnswer() }), OVERDUE_MS);
    const cluster = await getJson("findings", {}, signal).then(
      (answer) => ({ ...UNKNOWN, ...answer, read_ms: Date.now() }),
      (problem) => ({ ...newest, problem }),
    );
    clearTimeout(overdue);
    publish(cluster);
  };
  repeat(read, INTERVAL_MS, signal);
}
