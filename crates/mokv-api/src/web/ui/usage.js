// The Usage screen, which shows data size and request rates by prefix, and how full the limited prefixes are.

import { getJson } from "./api.js";
import { notice } from "./dialog.js";
import { bar, h, table } from "./dom.js";
import { bytes, count, nameOf, rate } from "./format.js";
import { DELIMITERS } from "./listing.js";
import { breadcrumbs, rootTable } from "./prefixes.js";
import { newest } from "./refresh.js";
import { linkTo } from "./route.js";

const ROWS_MAX = 100;

const COLUMNS = ["Prefix", "#Keys", "#Size", "#Reads/s", "#Writes/s"];

const LIMIT_COLUMNS = ["Prefix", "#Keys", "#Size"];

export function show(place, parameters, { access, signal }) {
  const begin = newest(signal);
  const read = async (parameters) => {
    const reading = begin();
    const prefix = parameters.get("prefix") ?? access.onlyPrefix;
    const head = [h("h1", "Usage"), breadcrumbs("usage", prefix ?? "", access)];
    if (prefix === null) {
      place.replaceChildren(...head, rootTable("usage", access));
      return;
    }
    place.replaceChildren(...head, h("p.quiet", "Counting…"));
    let content;
    try {
      const usage = await getJson("usage", { prefix, delimiters: DELIMITERS, limit: ROWS_MAX }, reading);
      content = [answer(prefix, usage), limits(usage)].flat();
    } catch (problem) {
      content = notice(problem.message);
    }
    if (!reading.aborted) place.replaceChildren(...head, ...[content].flat());
  };
  read(parameters);
  return read;
}

function rowName(prefix, item) {
  if (item.prefix === prefix) return prefix ? `keys directly under ${prefix}` : "keys without a prefix";
  const name = nameOf(item, "prefix");
  // A prefix that is not UTF-8 cannot be opened.
  return item.prefix ? h("a.name", { href: linkTo("usage", { prefix: item.prefix }) }, name) : h("span.name", name);
}

function answer(prefix, { items, revision }) {
  if (items.length === 0) return h("p.quiet", "No keys.");
  const total = items.reduce((sum, item) => sum + item.bytes, 0);
  const rows = items.map((item) => {
    const name = rowName(prefix, item);
    const size = bar(item.bytes / total, bytes(item.bytes));
    return { cells: [name, count(item.keys), size, rate(item.reads_per_second), rate(item.writes_per_second)] };
  });
  return [
    table("Usage by prefix, largest first", COLUMNS, rows, "cards sizes"),
    h(
      "p.quiet",
      items.length === ROWS_MAX && `Only the ${ROWS_MAX} largest prefixes are shown. `,
      `Size of keys and values at revision ${revision}. Rates are measured on the node that serves this page.`,
    ),
  ];
}

function limits({ limits }) {
  if (limits.length === 0) return [];
  const filled = (used, max, format) =>
    max ? bar(Math.min(used / max, 1), `${format(used)} of ${format(max)}`) : format(used);
  const rows = limits.map((limit) => ({
    cells: [
      nameOf(limit, "prefix"),
      filled(limit.keys, limit.max_keys, count),
      filled(limit.bytes, limit.max_bytes, bytes),
    ],
  }));
  return [h("h2", "Limits"), table("Prefixes that have limits", LIMIT_COLUMNS, rows, "cards sizes")];
}
