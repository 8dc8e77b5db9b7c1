// The Watch screen, which shows a live feed of changes.

import { notice } from "./dialog.js";
import { h, table } from "./dom.js";
import { count, nameOf, time } from "./format.js";
import { linkTo } from "./route.js";
import { follow } from "./stream.js";

const ROWS_MAX = 500;

/** Interval between renders. Changes are batched so that a high write rate does not slow down the page. */
const INTERVAL_MS = 200;

const COLUMNS = ["Received (UTC)", "#Revision", "Change", "Key"];

export function show(place, parameters, { access, signal }) {
  const root = access.roots[0] ?? {};
  const state = h("span", { role: "status" }, "Connecting…");
  const number = h("span.quiet");
  const body = h("tbody");
  const pause = h("button", { type: "button", "aria-pressed": "false" }, "Pause");
  let waiting = [];
  let seen = 0;
  let isPaused = false;

  const flush = () => {
    const paused = isPaused
      ? `, ${count(waiting.length)}${waiting.length === ROWS_MAX ? "+" : ""} since the pause`
      : "";
    number.textContent =
      seen === 0 ? "No changes yet." : `${count(seen)} ${seen === 1 ? "change" : "changes"}${paused}.`;
    if (isPaused || waiting.length === 0) return;
    body.prepend(...waiting.reverse().map((change) => change()));
    waiting = [];
    while (body.rows.length > ROWS_MAX) body.lastChild.remove();
  };
  const add = (row) => {
    waiting.push(row);
    if (waiting.length > ROWS_MAX) waiting.shift();
  };
  const onChanges = (changes) => {
    const now = Date.now();
    seen += changes.length;
    changes.forEach((change) => add(() => changeRow(change, now)));
  };
  const onGap = (revision) =>
    add(() => h("tr", h("td", { colspan: COLUMNS.length }, `Some changes after revision ${revision} were missed.`)));
  const onState = (now, problem) => {
    const text = now === "open" ? "Connected." : "Reconnecting…";
    if (problem) state.replaceChildren(notice(problem.message));
    else if (state.textContent !== text) state.textContent = text;
  };
  const begin = (parameters) => {
    const range = { key: parameters.get("key"), prefix: parameters.get("prefix") };
    const asked = range.key === null && range.prefix === null ? root : range;
    form.elements.prefix.value = asked.key ?? asked.prefix ?? "";
    body.replaceChildren();
    waiting = [];
    seen = 0;
    follow(asked, { onChanges, onGap, onState }, signal);
  };
  const submit = (event) => {
    event.preventDefault();
    const prefix = form.elements.prefix.value;
    const isKey = access.roots.some((root) => root.key === prefix);
    location.hash = linkTo("watch", isKey ? { key: prefix } : { prefix });
  };
  pause.onclick = () => {
    isPaused = !isPaused;
    pause.setAttribute("aria-pressed", String(isPaused));
    pause.textContent = isPaused ? "Resume" : "Pause";
    flush();
  };
  const form = h(
    "form.toolbar",
    { onsubmit: submit },
    h(
      "label",
      "Prefix",
      h("input", { name: "prefix", placeholder: "all keys", spellcheck: "false", autocapitalize: "none" }),
    ),
    h("button", "Watch"),
    pause,
    h("p", state, " ", number),
  );
  const changes = table("Changes, newest first", COLUMNS, [], "log cards");
  changes.tBodies[0].replaceWith(body);
  place.append(h("h1", "Watch"), form, changes);
  const timer = setInterval(flush, INTERVAL_MS);
  signal.addEventListener("abort", () => clearInterval(timer));
  begin(parameters);
  return begin;
}

function changeRow(change, now) {
  const what = change.type === "delete" ? "deleted" : change.version === 1 ? "created" : "changed";
  const { key } = change;
  const folder = key?.slice(0, key.lastIndexOf("/") + 1);
  const name =
    key === undefined ? nameOf(change) : h("a.name", { href: linkTo("keys", { prefix: folder, key }) }, nameOf(change));
  const element = h(
    "tr",
    h("td", h("time", time(now))),
    h("td.number", change.mod_revision),
    h("td", { class: what }, what),
    h("td", name),
  );
  // Label the cells, because narrow screens hide the column titles.
  COLUMNS.forEach((title, at) => element.cells[at].setAttribute("data-label", title.replace("#", "")));
  return element;
}
