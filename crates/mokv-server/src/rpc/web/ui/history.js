// Shows a key's change history and lets the user restore an earlier value.

import { getJson } from "./api.js";
import { ask, notice } from "./dialog.js";
import { showDiff } from "./diff.js";
import { h, table } from "./dom.js";
import { count } from "./format.js";
import { isConflict, read, write } from "./pair.js";

/**
 * @param {string} key
 * @param {{ current: () => import("./pair.js").Pair | null, mayWrite: boolean, restored: () => void, signal: AbortSignal }} context
 */
export function showHistory(key, { current, mayWrite, restored, signal }) {
  const content = h("div");
  const load = async () => {
    try {
      const { changes, more, oldest_revision } = await getJson(`history/${encodeURIComponent(key)}`, {}, signal);
      content.replaceChildren(
        changes.length > 0 ? table("Changes, newest first", ["#Revision", "Change", "Value"], changes.map(row)) : "",
        h(
          "p.quiet",
          more
            ? `Only the latest ${count(changes.length)} changes are shown.`
            : `The history goes back to revision ${count(oldest_revision)}.`,
        ),
      );
    } catch (problem) {
      if (!signal.aborted) content.replaceChildren(notice(problem.message));
    }
  };
  const row = ({ mod_revision: revision, type, version }) => {
    const isSet = type !== "delete";
    const isCurrent = revision === current()?.revision;
    const what = !isSet ? "deleted" : version === 1 ? "created" : "changed";
    const name = `revision ${count(revision)}`;
    const label = mayWrite ? "Compare or restore" : "Compare";
    const button = h("button.quiet", { onclick: () => compare(revision), "aria-label": `${label} ${name}` }, label);
    return { cells: [count(revision), what, isCurrent ? "current" : isSet ? button : ""] };
  };
  const compare = async (revision) => {
    let earlier;
    let now = { revision: 0, text: "" };
    try {
      earlier = await read(key, revision, signal);
      if (current()) now = await read(key, undefined, signal);
    } catch (problem) {
      if (!signal.aborted) await ask("That value is not available", h("p", problem.message));
      return;
    }
    const canShow = earlier.text !== null && now.text !== null;
    const name = now.revision === 0 ? "current (deleted)" : `current (revision ${count(now.revision)})`;
    const difference = canShow
      ? showDiff({ ...now, name }, { ...earlier, name: `revision ${count(revision)}` })
      : h("p", "These values are binary or too large to compare.");
    const buttons = mayWrite
      ? [{ label: `Restore revision ${count(revision)}`, value: "restore", class: "primary" }]
      : [];
    const expiry = mayWrite && now.revision === 0 && h("p.quiet", "The restored key will have no TTL or lease.");
    if ((await ask(`Revision ${count(revision)}`, [difference, expiry], buttons)) !== "restore") return;
    try {
      await write(key, earlier.body, now.revision);
      restored();
      await load();
    } catch (problem) {
      const text = isConflict(problem) ? "Not restored: the key has changed since it was loaded." : problem.message;
      await ask("Not restored", h("p", text));
    }
  };
  const toggled = (event) => event.target.open && load();
  return h("details.history", { ontoggle: toggled }, h("summary", "History"), content);
}
