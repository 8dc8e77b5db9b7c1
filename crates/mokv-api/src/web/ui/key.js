// The detail pane for a key. It shows the metadata and history, and loads the value on demand.

import { ask, notice } from "./dialog.js";
import { h, update } from "./dom.js";
import { showEditor } from "./editor.js";
import { bytes, duration, visible } from "./format.js";
import { showHistory } from "./history.js";
import { indented } from "./json.js";
import { describe, isConflict, read, remove, SHOWN_BYTES_MAX, valueUrl } from "./pair.js";
import { follow } from "./stream.js";
import { changeTtl } from "./ttl.js";

/**
 * @param {Element} place
 * @param {Element} back a link back to the key list, shown on narrow screens
 * @param {string} key
 * @param {{ access: import("./access.js").Access, refresh: () => void, signal: AbortSignal }} context
 */
export async function showKey(place, back, key, { access, refresh, signal }) {
  const facts = h("dl.facts");
  const news = h("div");
  const value = h("section.value", { "aria-label": "Value" });
  const mayWrite = access.mayWrite(key);
  /** @type {import("./pair.js").Pair | null} */
  let pair = null;
  let editor = null;

  const load = async () => {
    editor = null;
    news.replaceChildren();
    past.reload();
    try {
      pair = await describe(key, signal);
    } catch (problem) {
      if (!signal.aborted) value.replaceChildren(notice(problem.message, h("button", { onclick: load }, "Try again")));
      return;
    }
    update(facts, pair ? factsOf(pair) : h("div", h("dt", "This key does not exist.")));
    value.replaceChildren(h("div.buttons", pair ? actions() : create()));
  };
  const canShow = () => pair.isText && pair.bytes <= SHOWN_BYTES_MAX;
  const actions = () => [
    canShow() && h("button.primary", { onclick: () => open(false) }, "Show value"),
    canShow() && mayWrite && h("button", { onclick: () => open(true) }, "Edit"),
    h("a.button", { href: valueUrl(key).href, download: key.split("/").pop() || "value" }, "Download"),
    mayWrite && h("button", { onclick: () => changeTtl(pair, signal).then(written) }, "Change TTL"),
    mayWrite && h("button.danger", { onclick: deleteKey }, "Delete"),
    !canShow() &&
      h(
        "p.quiet",
        pair.isText ? "The value is too large to show here." : "The value is binary. Download it to view it.",
      ),
  ];
  const create = () => mayWrite && h("button", { onclick: () => edit({ revision: 0, text: "" }) }, "Create it");

  const open = async (toEdit) => {
    try {
      const found = await read(key, undefined, signal);
      // Reload the metadata if the value has changed since the metadata was fetched.
      if (found.text === null || found.revision !== pair.revision) await load();
      if (found.text === null || pair === null) return;
      if (toEdit) edit(found);
      else view(found);
    } catch (problem) {
      if (!signal.aborted) news.replaceChildren(notice(problem.message));
    }
  };
  const view = (found, isAsStored = false) => {
    news.replaceChildren();
    const formatted = indented(found.text);
    const buttons = [
      mayWrite && h("button", { onclick: () => edit(found) }, "Edit"),
      formatted !== found.text.trimEnd() &&
        formatted !== found.text &&
        h("button", { onclick: () => view(found, !isAsStored) }, isAsStored ? "Show formatted" : "Show as stored"),
      h("button", { onclick: load }, "Hide"),
    ];
    const shown = h("pre", { tabindex: 0 }, isAsStored ? found.text : formatted);
    const text = found.text === "" ? h("p.quiet", "The value is empty.") : shown;
    value.replaceChildren(text, h("div.buttons", buttons));
    value.querySelector("button").focus();
  };
  const edit = (found) => {
    news.replaceChildren();
    editor = showEditor(value, key, found, { done: written, cancel: load, reopen: () => open(true), signal });
  };
  const deleteKey = async () => {
    // Keep the revision that the user has seen, because `pair` follows changes while the dialog is open.
    const { revision } = pair;
    const content = h(
      "p",
      "This deletes ",
      h("code", visible(key)),
      ". You can restore it from its history until that is compacted.",
    );
    const answer = await ask("Delete this key?", content, [{ label: "Delete", value: "delete", class: "danger" }]);
    if (answer !== "delete") return;
    try {
      await remove(key, revision);
      refresh();
      await load();
    } catch (problem) {
      const text = isConflict(problem) ? "Not deleted: the key has changed since it was loaded." : problem.message;
      await load();
      news.replaceChildren(notice(text));
    }
  };
  const changed = (changes) => {
    const { mod_revision: revision, type } = changes.at(-1);
    if (revision <= (pair?.revision ?? 0)) return;
    past.reload();
    if (editor) editor.changedByOthers(revision, type === "delete");
    else if (value.querySelector("pre")) {
      const text = type === "delete" ? "The key was deleted" : `There is a newer value at revision ${revision}`;
      news.replaceChildren(
        notice(text, h("button", { onclick: () => (type === "delete" ? load() : open(false)) }, "Show")),
      );
    } else load();
  };

  const written = () => {
    refresh();
    return load();
  };
  const past = showHistory(key, { current: () => pair, mayWrite, restored: written, signal });
  const heading = h("h2.key", { tabindex: -1 }, visible(key));
  place.replaceChildren(back, heading, facts, news, value, past.element);
  // Move the focus here, so that keyboard users do not have to tab through the rest of the key list.
  heading.focus();
  await load();
  if (!signal.aborted) follow({ key }, { after: pair?.read_at, onChanges: changed }, signal);
}

/** @param {import("./pair.js").Pair} pair */
function factsOf(pair) {
  const facts = [
    ["Modified", `revision ${pair.revision}`],
    ["Created", `revision ${pair.created}`],
    ["Version", pair.version],
    ["Size", bytes(pair.bytes)],
    ["Expires", pair.ttl_ms ? `in ${duration(pair.ttl_ms)}` : pair.lease ? "with its lease" : "never"],
    pair.lease && ["Lease ID", pair.lease],
  ];
  return facts.filter(Boolean).map(([name, value]) => h("div", h("dt", name), h("dd", value)));
}
