// Forms for editing values and creating keys. On a write conflict, the user sees a diff before overwriting anything.

import { ask, notice } from "./dialog.js";
import { showDiff } from "./diff.js";
import { h } from "./dom.js";
import { visible } from "./format.js";
import { isJson, jsonError } from "./json.js";
import { describe, isConflict, read, write } from "./pair.js";
import { guardChanges, linkTo } from "./route.js";

/**
 * Detects the line ending so that it can be restored on save, because a textarea converts all line endings to \n.
 * Returns null for mixed line endings, which cannot be restored.
 */
function lineEndOf(text) {
  if (!text.includes("\r")) return "\n";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? null : "\r\n";
}

/**
 * Shows an editor for a key's value. `context.reopen` restarts the editor with the latest value.
 * @param {Element} place
 * @param {string} key
 * @param {{ revision: number, text: string }} found the value to edit, with revision 0 if the key does not exist
 * @param {{ done: () => void, cancel: () => void, reopen: () => void, signal: AbortSignal }} context
 * @returns {{ changedByOthers: (revision: number, isDeleted: boolean) => void }}
 */
export function showEditor(place, key, found, { done, cancel, reopen, signal }) {
  let base = found;
  const lineEnd = lineEndOf(found.text);
  const field = h("textarea", {
    "aria-label": `Value of ${key}`,
    spellcheck: "false",
    autocapitalize: "none",
  });
  const news = h("div");
  const editing = new AbortController();
  let isSaving = false;
  const text = () => (lineEnd === "\r\n" ? field.value.replaceAll("\n", "\r\n") : field.value);

  const end = (then) => {
    editing.abort();
    // Block input while the editor is closing, because further edits would be lost.
    field.readOnly = true;
    then();
  };
  const save = async () => {
    news.replaceChildren();
    const error = isJson(found.text) && jsonError(text());
    if (error) {
      const warning = [h("p", "The stored value is valid JSON, and your edit is not."), h("p.quiet", error)];
      const anyway = { label: "Save anyway", value: "save", class: "danger" };
      if ((await ask("Save invalid JSON?", warning, [anyway])) !== "save") return;
    }
    isSaving = true;
    try {
      await write(key, text(), base.revision);
      end(done);
    } catch (problem) {
      if (signal.aborted) return;
      if (isConflict(problem)) await showTheirs();
      else news.replaceChildren(notice(problem.message));
    } finally {
      isSaving = false;
    }
  };
  const showTheirs = async () => {
    let theirs = { revision: 0, text: "" };
    try {
      if (await describe(key, signal)) theirs = await read(key, undefined, signal);
    } catch (problem) {
      if (!signal.aborted) news.replaceChildren(notice(problem.message));
      return;
    }
    // Treat an identical value as success. A proxy may have retried the write, making it conflict with itself.
    if (theirs.revision !== 0 && theirs.text === text()) end(done);
    else news.replaceChildren(...conflict(theirs));
  };
  const conflict = (theirs) => {
    const overwrite = () => {
      base = { ...base, revision: theirs.revision };
      save();
    };
    const isDeleted = theirs.revision === 0;
    const what = isDeleted
      ? "Another client has deleted this key"
      : `Another client has changed this key in revision ${theirs.revision}`;
    const buttons = [
      isDeleted
        ? h("button", { onclick: () => end(cancel) }, "Leave it deleted")
        : h("button", { onclick: () => end(reopen) }, "Discard my changes"),
      h("button.danger", { onclick: overwrite }, isDeleted ? "Create it again" : "Overwrite"),
    ];
    const difference =
      theirs.text === null
        ? h("p", "The stored value is binary or too large to show.")
        : showDiff({ ...theirs, name: "stored value" }, { name: "your edit", text: text() });
    return [notice(what, h("div.buttons", buttons)), !isDeleted && difference].filter(Boolean);
  };

  field.value = found.text;
  if (lineEnd === null) {
    place.replaceChildren(
      notice(
        "This value has mixed line endings, which the browser would change. Download it, edit the file and store it with mokv set.",
      ),
      h("div.buttons", h("button", { onclick: cancel }, "Close")),
    );
    return { changedByOthers: () => {} };
  }
  const buttons = [
    h("button.primary", { onclick: save }, "Save"),
    h("button", { onclick: () => end(cancel) }, "Cancel"),
  ];
  place.replaceChildren(field, h("div.buttons", buttons), news);
  field.focus();
  field.setSelectionRange(0, 0);
  const unsaved = () => (editing.signal.aborted || text() === base.text ? null : key);
  guardChanges(unsaved, AbortSignal.any([signal, editing.signal]));
  return {
    changedByOthers(revision, isDeleted) {
      // Ignore changes while saving, because the change may be this editor's own write.
      if (revision <= base.revision || isSaving || editing.signal.aborted) return;
      const what = isDeleted
        ? "Another client has just deleted this key"
        : `Another client has just changed this key in revision ${revision}`;
      news.replaceChildren(notice(what, h("button", { onclick: showTheirs }, "Show the difference")));
    },
  };
}

/** Shows the form for creating a key. */
export function showNewKey(place, back, start, { prefix, refresh, signal }) {
  const news = h("div");
  const submit = async (event) => {
    event.preventDefault();
    const { value, ttl } = event.target.elements;
    const key = event.target.elements.key.value;
    const url = linkTo("keys", { prefix, key });
    news.replaceChildren();
    try {
      await write(key, value.value, 0, ttl.value.trim());
      // Clear the field so that navigating away does not trigger the unsaved changes prompt.
      value.value = "";
      refresh();
      location.hash = url;
    } catch (problem) {
      if (signal.aborted) return;
      const link = h("a.button", { href: url }, "Open it");
      news.replaceChildren(
        isConflict(problem) ? notice(`${visible(key)} already exists`, link) : notice(problem.message),
      );
    }
  };
  place.replaceChildren(
    back,
    h(
      "form.new",
      { onsubmit: submit },
      h("h2", "New key"),
      h(
        "label",
        "Key",
        h("input", { name: "key", required: true, spellcheck: "false", autocapitalize: "none", autocomplete: "off" }),
      ),
      h("label", "Value", h("textarea", { name: "value", spellcheck: "false", autocapitalize: "none" })),
      h(
        "label",
        "TTL (leave empty for no expiry)",
        h("input", { name: "ttl", placeholder: "30s", size: 8, autocomplete: "off" }),
      ),
      news,
      h("div.buttons", h("button.primary", "Create"), h("a.button", { href: linkTo("keys", { prefix }) }, "Cancel")),
    ),
  );
  const { key, value } = place.querySelector("form").elements;
  key.value = start.trim();
  key.focus();
  guardChanges(() => (value.value === "" ? null : key.value || "the new key"), signal);
}
