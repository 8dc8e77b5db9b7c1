// The Nodes screen, which shows each node's state, replication lag and resource usage.

import { onCluster } from "./cluster.js";
import { ask, command } from "./dialog.js";
import { bar, h, table, update } from "./dom.js";
import { bytes, count, duration, quote, rate, time } from "./format.js";

const COLUMNS = [
  "Name",
  "State",
  "#Lag",
  "#Last contact",
  "#Disk sync p99",
  "#Writes/s",
  "#Disk used",
  "#Memory",
  "#Uptime",
  "Version",
];

export function show(place, _, { signal }) {
  place.append(h("h1", "Nodes"), h("p.quiet", "Loading…"));
  onCluster((cluster) => {
    if (cluster.read_ms > 0) update(place, content(cluster));
  }, signal);
}

function content({ nodes, problem, read_ms }) {
  return [
    h("h1", "Nodes"),
    problem && h("p.quiet", `As of ${time(read_ms)}.`),
    table("Nodes of the cluster", COLUMNS, nodes.map(row), "cards"),
    h(
      "p.quiet",
      "Lag is the number of log entries that a node is behind the leader. Last contact is when it last responded to the leader.",
    ),
  ];
}

function row(node) {
  const { name, answers, lag, heard_ms, sync_p99_us, writes_per_second, uptime_ms, version } = node;
  const micros = (value) => (value ? duration(value / 1000) : "–");
  return {
    key: name,
    class: answers === false ? "silent" : undefined,
    cells: [
      h("button.link", { onclick: () => describe(node) }, name),
      stateOf(node),
      count(lag),
      node.state === "leader" ? "–" : heard_ms === undefined ? "–" : `${duration(heard_ms)} ago`,
      micros(sync_p99_us),
      rate(writes_per_second),
      disk(node),
      memory(node),
      duration(uptime_ms || null),
      version || "–",
    ],
  };
}

function stateOf({ answers, state, ready, not_ready_reason }) {
  if (answers === false) return h("strong.critical", "not responding");
  if (ready === false) return [state, h("strong.warning", { title: not_ready_reason }, ", not ready")];
  return state;
}

function disk({ disk_bytes, disk_free_bytes }) {
  if (!disk_bytes) return "–";
  const share = 1 - disk_free_bytes / disk_bytes;
  return bar(share, `${Math.round(100 * share)} %`);
}

function memory({ process_memory_bytes, memory_bytes, memory_quota_bytes }) {
  if (!memory_quota_bytes) return process_memory_bytes ? bytes(process_memory_bytes) : "–";
  return bar(memory_bytes / memory_quota_bytes, `${bytes(memory_bytes)} of ${bytes(memory_quota_bytes)}`);
}

function describe(node) {
  const expires = node.certificate_expires_ms;
  const facts = [
    ["Address", node.rpc_addr],
    ["Node ID", node.node_id],
    ["Not ready", node.ready === false && node.not_ready_reason],
    ["Warning", node.warning],
    ["Revision", node.answers && String(node.revision)],
    ["Keys", count(node.keys)],
    ["Data size", bytes(node.memory_bytes)],
    ["Process memory", bytes(node.process_memory_bytes)],
    ["Free disk space", bytes(node.disk_free_bytes)],
    ["Certificate", expires ? `expires at ${time(expires)}` : node.answers ? "none" : "unknown"],
  ];
  ask(node.name, [
    h(
      "dl.facts",
      facts.filter(([, value]) => value).map(([name, value]) => h("div", h("dt", name), h("dd", value))),
    ),
    h("h3", "Remove this node from the cluster"),
    h("p", "Do this only if its machine or disk is permanently lost. To remove a running node, use mokv leave."),
    command(`mokv member remove ${quote(node.name)}`),
  ]);
}
