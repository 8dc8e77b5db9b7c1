// The Health screen, which shows the cluster's fault tolerance, load, detected problems and recent events.

import { showCharts } from "./charts.js";
import { onCluster } from "./cluster.js";
import { command } from "./dialog.js";
import { h, table, update } from "./dom.js";
import { faultNames, faultTable } from "./faults.js";
import { bytes, count, duration, rate, time } from "./format.js";

const SEVERITIES = { critical: "Critical", warning: "Warning", info: "Note" };

const EVENTS_MAX = 50;

/** Identical events that different nodes report within this time are merged into one. */
const SAME_EVENT_MS = 5_000;

export function show(place, _, { signal }) {
  place.append(h("p.quiet", "Loading…"));
  onCluster((cluster) => {
    if (cluster.read_ms > 0) update(place, content(cluster));
  }, signal);
}

function content(cluster) {
  const { findings, events, problem } = cluster;
  const faults = problem ? [] : faultNames(cluster);
  return [
    h("h1", { "data-key": "headline", class: `headline ${mood(cluster)}` }, headline(cluster)),
    faults.length > 0 &&
      h("p.faults", { "data-key": "faults" }, h("strong.critical", "Slow or failing: "), faults.join(", ")),
    h("p.quiet", { "data-key": "summary" }, summary(cluster)),
    h(
      "dl.figures",
      { "data-key": "figures" },
      figures(cluster).map(([name, value]) => h("div", h("dt", name), h("dd", value))),
    ),
    h("h2", { "data-key": "links-title" }, "Nodes and links"),
    h("section.links", { "data-key": "links", tabindex: 0, "aria-label": "Nodes and links" }, faultTable(cluster)),
    h("h2", { "data-key": "findings-title" }, "Findings"),
    h(
      "section",
      { "data-key": "findings" },
      findings.length > 0 ? findings.map(finding) : h("p.quiet", problem ? "Unknown." : "Nothing needs attention."),
    ),
    h("h2", { "data-key": "load-title" }, "Last 15 minutes"),
    h("section", { "data-key": "load" }, showCharts(cluster)),
    h("h2", { "data-key": "events-title" }, "Events"),
    h("section", { "data-key": "events" }, events.length > 0 ? eventTable(events) : h("p.quiet", "No events yet.")),
  ];
}

function leaderOf(nodes) {
  // Require the leader to be ready, because a node that has lost its quorum may still report itself as leader.
  return nodes.find((node) => node.state === "leader" && node.answers !== false && node.ready !== false);
}

function hasCritical(findings) {
  return findings.some((finding) => finding.severity === "critical");
}

function headline({ findings, nodes, voters, tolerates, problem }) {
  if (problem) return "The cluster's health is unknown";
  if (!leaderOf(nodes)) return nodes.some((node) => node.ready) ? "No leader answered" : "No leader: writes fail";
  if (hasCritical(findings)) return "Some requests fail, or data is at risk";
  if (voters === 1) return "Single node: if it fails, the cluster is down";
  if (tolerates === 0) return "If one more node fails, writes stop";
  return `The cluster can tolerate ${tolerates === 1 ? "one node failure" : `${tolerates} node failures`}`;
}

function mood({ findings, nodes, voters, tolerates, problem }) {
  if (problem) return "warning";
  if (!leaderOf(nodes) || hasCritical(findings)) return "critical";
  return tolerates === 0 && voters > 1 ? "warning" : "good";
}

function summary({ nodes, voters, problem, read_ms }) {
  if (problem) return ["The figures below are from ", h("time", time(read_ms)), "."];
  const silent = nodes.filter((node) => node.answers === false).map((node) => node.name);
  if (silent.length === 0)
    return voters === 1 ? "Run three nodes to tolerate the failure of one." : `All ${voters} voters are responding.`;
  const doubt = leaderOf(nodes) ? "" : " This node may itself be cut off, so check the console of another node too.";
  return `No response from ${silent.join(", ")}. The cluster has ${voters} voters.${doubt}`;
}

function figures({ nodes, events, problem }) {
  const leader = leaderOf(nodes);
  // Use the earliest report of this term's election. Every node reports it, and events are sorted newest first.
  const elected = events.findLast((event) => event.kind === "leader" && event.term === leader?.term);
  return [
    ["Leader", leader ? leader.name : "none"],
    ["Time since election", duration(elected && Math.max(0, Date.now() - elected.time_ms))],
    ["Raft term", count(leader?.term)],
    ["Writes per second", rate(leader?.writes_per_second)],
    ["Write latency, p99", duration(leader?.write_p99_us ? leader.write_p99_us / 1000 : null)],
    ["Keys", count(leader?.keys)],
    ["Data size", bytes(leader?.memory_bytes)],
    ["Backup", backupState(problem ? undefined : leader, nodes)],
  ];
}

/** The leader writes the backup, so only its report says whether the backup is healthy. Findings give the details. */
function backupState(leader, nodes) {
  if (leader && nodes.every((node) => !node.backup)) return "none";
  const { health = "unknown", warning } = leader?.backup ?? {};
  const kind = health === "failing" ? "critical" : health === "unknown" || warning ? "warning" : "good";
  return h("span", { class: kind }, health === "healthy" && warning ? "healthy, with a warning" : health);
}

function finding({ kind, severity, summary, evidence = [], commands = [] }) {
  return h(
    "article.finding",
    { "data-key": `${kind} ${summary}`, class: `finding ${severity}` },
    h("p", h("strong", `${SEVERITIES[severity] ?? severity}: `), summary),
    evidence.length > 0 &&
      h(
        "details",
        h("summary", "Evidence"),
        h(
          "ul",
          evidence.map((line) => h("li", line)),
        ),
      ),
    commands.map((line) => command(line)),
  );
}

/** Merges duplicate events and collects the names of the nodes that reported each one. */
function merge(events) {
  const merged = [];
  for (const { node, ...event } of events) {
    const isSame = (other) =>
      other.text === event.text && other.term === event.term && other.time_ms - event.time_ms < SAME_EVENT_MS;
    const same = merged.find(isSame);
    if (same) same.nodes.add(node);
    else merged.push({ ...event, nodes: new Set([node]) });
  }
  return merged;
}

/** Rewords the event `NAME leads`. The nodes keep that form, because they parse it to explain elections. */
function wording(kind, text) {
  return kind === "leader" ? text.replace(/ leads$/, " is the leader") : text;
}

function eventTable(events) {
  const rows = merge(events)
    .slice(0, EVENTS_MAX)
    .map(({ time_ms, nodes, kind, text, term }) => ({
      key: `${time_ms} ${text}`,
      cells: [h("time", time(time_ms)), count(term || null), [...nodes].sort().join(", "), wording(kind, text)],
    }));
  return table("Events, newest first", ["Time (UTC)", "#Term", "Reported by", "Event"], rows, "log cards");
}
