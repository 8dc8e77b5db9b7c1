// Renders the navigation bar and the alerts that appear on every screen.

import { command } from "./dialog.js";
import { h, update } from "./dom.js";
import { linkTo } from "./route.js";

const nav = document.getElementById("nav");
const notices = document.getElementById("notices");

/**
 * @param {[string, { title: string }][]} screens the screens that the user may open
 * @param {string} shown the name of the current screen
 * @param {import("./access.js").Access} access
 * @param {import("./cluster.js").Cluster} cluster
 */
export function showFrame(screens, shown, access, { findings, nodes, problem }) {
  const urgent = findings.filter((finding) => finding.severity !== "info").length;
  const badge = urgent > 0 && h("span.badge", urgent, h("span.hidden", urgent === 1 ? " finding" : " findings"));
  const link = ([name, { title }]) => {
    const current = name === shown && "page";
    return h("a", { href: linkTo(name), "data-key": name, "aria-current": current }, title, name === "health" && badge);
  };
  update(nav, screens.map(link));
  const alert = (key, ...text) => h("div.notice.critical", { role: "alert", "data-key": key }, h("p", text));
  const critical = findings.filter((finding) => finding.severity === "critical" && shown !== "health");
  update(
    notices,
    problem && alert("problem", `${problem.message}. Trying again. `, problem.status === 0 && othersOf(nodes)),
    critical.map(({ kind, summary }) => alert(kind + summary, h("strong", "Critical: "), summary)),
    access.mode === "off" && openToAll(),
    access.mode === "report-only" &&
      h("p.mode", { "data-key": "mode" }, "Access control is in report-only mode: violations are logged, but allowed."),
  );
}

export function hideFrame() {
  nav.replaceChildren();
  notices.replaceChildren();
}

/** Lists the other nodes' addresses, so that the user can switch to one if this node is unreachable. */
function othersOf(nodes) {
  const others = nodes.filter((node) => node.answers !== false && node.rpc_addr !== location.host);
  return others.length > 0 && `Other nodes: ${others.map((node) => node.rpc_addr).join(", ")}.`;
}

function openToAll() {
  return h(
    "details.mode",
    { "data-key": "mode" },
    h("summary", "Access control is off: anyone who can connect can read and write all keys"),
    h("p", "To turn it on, enable TLS on the nodes, add a user with the root role, and run:"),
    command("mokv auth enable"),
  );
}
