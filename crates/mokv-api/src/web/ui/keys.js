// The Keys screen, which shows one level of the key tree next to the details of the selected key.

import { getJson } from "./api.js";
import { command, notice } from "./dialog.js";
import { h, table } from "./dom.js";
import { showNewKey } from "./editor.js";
import { count, duration, nameOf, quote, visible } from "./format.js";
import { showKey } from "./key.js";
import { DELIMITERS, isPattern, readPage } from "./listing.js";
import { describe } from "./pair.js";
import { breadcrumbs, rootTable } from "./prefixes.js";
import { newest } from "./refresh.js";
import { linkTo } from "./route.js";

export function show(place, parameters, { access, signal }) {
  const list = h("section.list", { "aria-label": "Keys with this prefix" });
  const detail = h("section.detail", { "aria-label": "Key" });
  const beginList = newest(signal);
  const beginDetail = newest(signal);
  const panes = h("div.split", list, detail);
  place.append(h("h1.hidden", "Keys"), panes);
  let listed = null;
  let opened = null;

  const readList = async (where) => {
    const reading = beginList();
    const entries = h("div");
    const display = (content) => {
      if (reading.aborted) return;
      // Add the toolbar only once, so that further results do not interrupt typing.
      if (!entries.isConnected) list.replaceChildren(toolbar(where, access), entries);
      entries.replaceChildren(...content.filter(Boolean));
      markOpened();
    };
    try {
      if (where.prefix === null) display([rootTable("keys", access)]);
      else for await (const page of readPage(where, reading)) display(pageContent(where, page, access));
    } catch (problem) {
      display([listProblem(problem, where)]);
    }
  };
  const markOpened = () => {
    for (const link of list.querySelectorAll("a[data-open]")) {
      if (link.dataset.open === opened) link.setAttribute("aria-current", "true");
      else link.removeAttribute("aria-current");
    }
  };
  const update = (parameters) => {
    const prefix = parameters.get("prefix") ?? access.onlyPrefix;
    const page = parameters.get("page");
    const where = { prefix, search: parameters.get("search"), page };
    const refresh = () => readList(where);
    if (JSON.stringify(where) !== listed) refresh();
    listed = JSON.stringify(where);
    opened = parameters.get("key");
    markOpened();
    const isNew = parameters.has("new");
    panes.classList.toggle("opened", opened !== null || isNew);
    const signal = beginDetail();
    const back = h("a.back", { href: linkTo("keys", where) }, "‹ Back to the list");
    if (isNew) showNewKey(detail, back, parameters.get("new"), { prefix, refresh, signal });
    else if (opened !== null) showKey(detail, back, opened, { access, refresh, signal });
    else detail.replaceChildren(h("p.quiet", "Choose a key to see its value and its history."));
  };
  update(parameters);
  return update;
}

function pageContent(where, { folders, items, revision, next, isDone }, access) {
  const { prefix, search, page } = where;
  const rows = [...folders.map((folder) => folderRow(folder, prefix)), ...items.map((item) => keyRow(item, where))];
  const misses = isPattern(search) ? "matches" : "contains";
  const none = search ? `No key here ${misses} ${visible(search)}.` : "No keys here.";
  const shown =
    rows.length === 0
      ? none
      : `${count(rows.length)} shown${next ? (search ? ", and the next page searches on" : ", more on the next page") : ""}.`;
  return [
    rows.length > 0 && entryTable(rows),
    h(
      "p.pages",
      h("span.quiet", isDone ? `${shown} As of revision ${revision}.` : "Looking for more…"),
      page && h("a", { href: linkTo("keys", { prefix, search }) }, "First page"),
      isDone && next && h("a", { href: linkTo("keys", { prefix, search, page: next }) }, "Next page"),
    ),
    prefix !== "" && !search && rows.length > 0 && access.mayWrite(prefix) && deletePrefix(prefix),
  ];
}

function toolbar({ prefix, search }, access) {
  const searchFor = (text) => (location.hash = linkTo("keys", { prefix, search: text }));
  // Open the key if it exists, or else list the keys that begin with the text. If there are none, search for it.
  const go = async (event) => {
    event.preventDefault();
    const text = event.target.elements.target.value;
    const found = text === "" ? null : await describe(text).catch(() => null);
    const folder = text.slice(0, Math.max(...[...DELIMITERS].map((end) => text.lastIndexOf(end))) + 1);
    const first =
      found ??
      (await getJson("kv", { prefix: text, limit: 1 }).then(
        ({ items }) => items[0],
        () => null,
      ));
    if (found) location.hash = linkTo("keys", { prefix: folder, key: text });
    else if (first || prefix === null || text === folder) location.hash = linkTo("keys", { prefix: text });
    else searchFor(text);
  };
  return h(
    "div.toolbar",
    breadcrumbs("keys", prefix ?? "", access),
    h(
      "form.go",
      { onsubmit: go, role: "search" },
      h("input", {
        name: "target",
        type: "search",
        value: search,
        placeholder: "Key, prefix or pattern",
        "aria-label": "Go to a key or prefix",
        autocapitalize: "none",
        autocomplete: "off",
        spellcheck: "false",
      }),
      h("button", "Go"),
      prefix !== null &&
        h(
          "button",
          { type: "button", onclick: ({ target }) => searchFor(target.form.elements.target.value) },
          "Search",
        ),
    ),
    access.writesKeys && h("a.button", { href: linkTo("keys", { prefix, new: prefix || " " }) }, "New key"),
  );
}

function entryTable(rows) {
  const columns = ["Name", "#Keys", "#Revision", "#Expires"];
  if (rows.every(({ cells }) => cells.at(-1) === "")) {
    columns.pop();
    rows.forEach(({ cells }) => cells.pop());
  }
  return table("Keys and prefixes", columns, rows);
}

function folderRow(folder, prefix) {
  const name = nameOf(folder, "prefix").slice(visible(prefix).length);
  const keys = `${count(folder.keys)}${folder.more ? "+" : ""}`;
  const isText = folder.prefix !== undefined;
  return {
    cells: [isText ? h("a.name", { href: linkTo("keys", { prefix: folder.prefix }) }, name) : name, keys, "", ""],
  };
}

function keyRow(item, where) {
  const name = nameOf(item).slice(visible(where.prefix).length) || nameOf(item);
  const link = h("a.name", { href: linkTo("keys", { ...where, key: item.key }), "data-open": item.key }, name);
  const isText = item.key !== undefined;
  const expires = item.ttl_ms ? `in ${duration(item.ttl_ms)}` : item.lease_id ? "with lease" : "";
  return {
    cells: [isText ? link : [name, h("span.quiet", " not UTF-8: use etcdctl")], "", item.mod_revision, expires],
  };
}

function deletePrefix(prefix) {
  return h(
    "details.quiet",
    h("summary", `Delete all keys under ${visible(prefix)}`),
    h("p", "This command lists the keys that would be deleted. Run it without --dry-run to delete them."),
    command(`mokv delete --prefix=${quote(prefix)} --dry-run`),
  );
}

function listProblem(problem, { prefix, search }) {
  const isOld = problem.status === 410;
  const text = isOld ? "This list is out of date: its revision has been compacted." : problem.message;
  return notice(text, isOld && h("a.button", { href: linkTo("keys", { prefix, search }) }, "Show the current keys"));
}
