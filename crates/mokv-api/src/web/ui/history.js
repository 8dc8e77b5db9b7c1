// Shows a key's change history and lets the user restore an earlier value.

import { getJson } from "./api.js";
import { ask, notice } from "./dialog.js";
import { showDiff } from "./diff.js";
import { h, table, update } from "./dom.js";
import { count, parseTime, time } from "./format.js";
import { isConflict, read, recall, write } from "./pair.js";
import { newest } from "./refresh.js";
import { ttlField } from "./ttl.js";

/**
 * @param {string} key
 * @param {{ current: () => import("./pair.js").Pair | null, mayWrite: boolean, restored: () => void, signal: AbortSignal }} context
 * @returns {{ element: Element, reload: () => void }} `reload` reads the history again if it is open
 */
export function showHistory(key, { current, mayWrite, restored, signal }) {
  const content = h("div");
  const begin = newest(signal);
  const load = async () => {
    const reading = begin();
    try {
      const history = await getJson("history", { key }, reading);
      const rows = history.changes.map(row);
      update(content, rows.length > 0 && changeTable(rows, history.keep_versions > 0), h("p.quiet", extent(history)));
    } catch (problem) {
      if (!reading.aborted) content.replaceChildren(notice(problem.message));
    }
  };
  const row = (change, at) => {
    const { mod_revision: revision, type, version, time_ms, user, expired } = change;
    const isSet = type !== "delete";
    const what = !isSet ? (expired ? "expired" : "deleted") : version === 1 ? "created" : "changed";
    const name = `revision ${revision}`;
    const label = mayWrite ? "Compare or restore" : "Compare";
    const onclick = () => compare({ revision }, change);
    const button = h("button.quiet", { onclick, "aria-label": `${label} ${name}` }, label);
    const cells = [revision, time_ms ? h("time", time(time_ms)) : "–", user ?? "–", what];
    return { key: String(revision), cells: [...cells, !isSet ? "" : at === 0 ? "current" : button] };
  };
  const compare = async (point, { ttl_ms, lease_id } = {}) => {
    let earlier;
    let now = { revision: 0, text: "" };
    try {
      earlier = await recall(key, point, signal);
      if (current()) now = await read(key, undefined, signal);
    } catch (problem) {
      if (!signal.aborted) await ask("That value is not available", h("p", problem.message));
      return;
    }
    const { revision, expires } = earlier;
    const canShow = earlier.text !== null && now.text !== null;
    const name = now.revision === 0 ? "current (deleted)" : `current (revision ${now.revision})`;
    const difference = canShow
      ? showDiff({ ...now, name }, { ...earlier, name: `revision ${revision}` })
      : h("p", "These values are binary or too large to compare.");
    const buttons = mayWrite ? [{ label: `Restore revision ${revision}`, value: "restore", class: "primary" }] : [];
    const field = ttlField(ttl_ms > 1 ? ttl_ms : 0);
    const remark = expiryRemark({ ttl_ms, lease_id, expires }, current());
    const expiry = mayWrite && remark && [h("p", remark), field.label];
    if ((await ask(`Revision ${revision}`, [difference, expiry], buttons)) !== "restore") return;
    try {
      await write(key, earlier.body, now.revision, field.text());
      restored();
    } catch (problem) {
      const text = isConflict(problem) ? "Not restored: the key has changed since it was loaded." : problem.message;
      await ask("Not restored", h("p", text));
    }
  };
  const reload = () => element.open && load();
  const element = h("details.history", { ontoggle: reload }, h("summary", "History"), content, timeForm(compare));
  return { element, reload };
}

/** Returns a form that looks up the value at any time, which may be older than the listed changes. */
function timeForm(compare) {
  const example = time(Date.now()).replace(/T(..:..).*/, " $1");
  const oninput = () => input.setCustomValidity(parseTime(input.value) > 0 ? "" : `Enter a time such as ${example}`);
  // Use a text field, because a date picker does not accept a pasted time.
  const input = h("input", { oninput, placeholder: example, size: 26, required: true, autocomplete: "off" });
  const onsubmit = (event) => {
    event.preventDefault();
    compare({ time_ms: parseTime(input.value) });
  };
  return h("form", { onsubmit }, h("label", "Earlier time (UTC) ", input), " ", h("button.quiet", "Look up"));
}

/** Renders the changes. Only kept versions have a time and a user. */
function changeTable(rows, isKept) {
  const columns = ["#Revision", "Time (UTC)", "User", "Change", "Value"];
  if (!isKept) [columns, ...rows.map(({ cells }) => cells)].forEach((cells) => cells.splice(1, 2));
  return table("Changes, newest first", columns, rows, "log cards");
}

function extent({ changes, more, oldest_revision, keep_versions }) {
  if (more) return `Only the latest ${count(changes.length)} changes are shown.`;
  const older = changes.length > keep_versions ? " Older ones stay until the shared history drops them." : "";
  if (keep_versions > 0) return `Up to ${count(keep_versions)} versions of this key are kept.${older}`;
  const advice = "For times and users, keep versions with mokv prefix set.";
  return `The history goes back to revision ${oldest_revision}. ${advice}`;
}

/** Says what a restore does to the key's TTL or lease. Returns null if neither version expires. */
function expiryRemark({ ttl_ms, lease_id, expires }, current) {
  if (lease_id) return "This version was attached to a lease, which is not restored. It can have a TTL instead.";
  // The server reports a TTL that has run out as 1 ms.
  if (ttl_ms === 1) return "This version had a TTL, which has run out.";
  if (ttl_ms) return "This version had a TTL.";
  if (expires) return "This version had a TTL or a lease.";
  return current?.ttl_ms || current?.lease ? "The key expires now, but this version did not." : null;
}
