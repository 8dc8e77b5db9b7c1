// The Keys screen, which shows one level of the key tree next to the details of the selected key.

import { getJson } from "./api.js";
import { command, notice } from "./dialog.js";
import { h, table } from "./dom.js";
import { showNewKey } from "./editor.js";
import { count, duration, nameOf, quote, visible } from "./format.js";
import { showKey } from "./key.js";
import { describe } from "./pair.js";
import { breadcrumbs, rootTable } from "./prefixes.js";
import { newest } from "./refresh.js";
import { linkTo } from "./route.js";

const DELIMITER = "/";

export function show(place, parameters, { access, signal }) {
  const list = h("section.list", { "aria-label": "Keys with this prefix" });
  const detail = h("section.detail", { "aria-label": "Key" });
  const beginList = newest(signal);
  const beginDetail = newest(signal);
  const panes = h("div.split", list, detail);
  place.append(h("h1.hidden", "Keys"), panes);
  let listed = null;
  let opened = null;

  const readList = async (prefix, page) => {
    const reading = beginList();
    let content;
    try {
      content = await readPage(prefix, page, access, reading);
    } catch (problem) {
      content = [breadcrumbs("keys", prefix ?? "", access), listProblem(problem, prefix)];
    }
    if (reading.aborted) return;
    list.replaceChildren(...content.flat());
    markOpened();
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
    const refresh = () => readList(prefix, page);
    if (`${prefix} ${page}` !== listed) refresh();
    listed = `${prefix} ${page}`;
    opened = parameters.get("key");
    markOpened();
    const isNew = parameters.has("new");
    panes.classList.toggle("opened", opened !== null || isNew);
    const signal = beginDetail();
    const back = h("a.back", { href: linkTo("keys", { prefix, page }) }, "‹ Back to the list");
    if (isNew) showNewKey(detail, back, parameters.get("new"), { prefix, refresh, signal });
    else if (opened !== null) showKey(detail, back, opened, { access, refresh, signal });
    else detail.replaceChildren(h("p.quiet", "Choose a key to see its value and its history."));
  };
  update(parameters);
  return update;
}

async function readPage(prefix, page, access, signal) {
  if (prefix === null) return [toolbar(null, access), rootTable("keys", access)];
  // `page` is the query string that the server returned in the previous page's `next` field.
  const answer = page?.startsWith("?")
    ? await getJson(`kv${page}`, {}, signal)
    : await getJson("kv", { prefix, delimiter: DELIMITER }, signal);
  const { items, prefixes = [], revision, next } = answer;
  const entries = [
    ...prefixes.map((folder) => ({ order: folder.prefix ?? "\uffff", row: folderRow(folder, prefix) })),
    ...items.map((item) => ({ order: item.key ?? "\uffff", row: keyRow(item, prefix, page) })),
  ];
  entries.sort((one, other) => (one.order < other.order ? -1 : Number(one.order > other.order)));
  const shown =
    entries.length === 0 ? "No keys here." : `${count(entries.length)} shown${next ? ", more on the next page" : ""}.`;
  return [
    toolbar(prefix, access),
    entries.length > 0 && entryTable(entries.map(({ row }) => row)),
    h(
      "p.pages",
      h("span.quiet", `${shown} As of revision ${count(revision)}.`),
      page && h("a", { href: linkTo("keys", { prefix }) }, "First page"),
      next && h("a", { href: linkTo("keys", { prefix, page: next }) }, "Next page"),
    ),
    prefix !== "" && entries.length > 0 && access.mayWrite(prefix) && deletePrefix(prefix),
  ].filter(Boolean);
}

function toolbar(prefix, access) {
  const go = async (event) => {
    event.preventDefault();
    const text = event.target.elements.target.value;
    // Open the key if it exists. Otherwise treat the input as a prefix.
    const found = text === "" ? null : await describe(text).catch(() => null);
    const folder = text.slice(0, text.lastIndexOf(DELIMITER) + 1);
    location.hash = found ? linkTo("keys", { prefix: folder, key: text }) : linkTo("keys", { prefix: text });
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
        placeholder: "Key or prefix",
        "aria-label": "Go to a key or prefix",
        autocapitalize: "none",
        autocomplete: "off",
        spellcheck: "false",
      }),
      h("button", "Go"),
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

function keyRow(item, prefix, page) {
  const name = nameOf(item).slice(visible(prefix).length) || nameOf(item);
  const link = h("a.name", { href: linkTo("keys", { prefix, page, key: item.key }), "data-open": item.key }, name);
  const isText = item.key !== undefined;
  const expires = item.ttl_ms ? `in ${duration(item.ttl_ms)}` : item.lease_id ? "with lease" : "";
  return {
    cells: [isText ? link : [name, h("span.quiet", " not UTF-8: use etcdctl")], "", count(item.mod_revision), expires],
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

function listProblem(problem, prefix) {
  const isOld = problem.status === 410;
  const text = isOld ? "This list is out of date: its revision has been compacted." : problem.message;
  return notice(text, isOld && h("a.button", { href: linkTo("keys", { prefix }) }, "Show the current keys"));
}
