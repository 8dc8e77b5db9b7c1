// Shows which nodes and links are slow or failing. The server's findings decide what counts as a fault.

import { h, table } from "./dom.js";
import { duration } from "./format.js";

const faultsOf = (findings) => findings.flatMap(({ faults = [] }) => faults);

const unknown = () => h("em.quiet", "unknown");

/** Returns one phrase for each faulty node or link, such as `node-2 (slow disk)`. */
export function faultNames({ findings }) {
  const problems = new Map();
  for (const { node, to, problem } of faultsOf(findings)) {
    const name = to ? `link ${node} → ${to}` : node;
    problems.set(name, [...(problems.get(name) ?? []), problem]);
  }
  return [...problems].map(([name, list]) => `${name} (${list.join(", ")})`);
}

/** Renders a row for each node, with its condition and its link to each other node. */
export function faultTable({ findings, nodes, problem }) {
  const faults = faultsOf(findings);
  const faultAt = (node, to) => {
    const found = faults.filter((fault) => fault.node === node && fault.to === to);
    return found.length > 0 && h("strong.critical", found.map((fault) => fault.problem).join(", "));
  };
  const targets = nodes.length > 1 ? nodes : [];
  const row = (node) => {
    const facts = [
      node.state || unknown(),
      faultAt(node.name, null) || condition(node),
      node.sync_p99_us ? duration(node.sync_p99_us / 1000) : unknown(),
      ...targets.map((to) => (to === node ? "–" : faultAt(node.name, to.name) || link(node, to))),
    ];
    // After a failed poll, the last report says nothing about the present.
    return { key: node.name, cells: [node.name, ...(problem ? facts.map(unknown) : facts)] };
  };
  const columns = ["Node", "State", "Condition", "Disk sync p99", ...targets.map(({ name }) => `To ${name}`)];
  return table("Nodes and links", columns, nodes.map(row), "cards");
}

/** `reaches` is null if the node has sent no report. */
function condition({ reaches, ready, not_ready_reason }) {
  if (!reaches) return unknown();
  return ready ? h("span.good", "ready") : h("span.warning", { title: not_ready_reason }, "not ready");
}

function link({ reaches }, to) {
  if (!reaches) return unknown();
  return reaches.includes(to.node_id) ? h("span.good", "reachable") : h("span.warning", "no answer");
}
