// The Usage screen, which shows data size and request rates by prefix.

import { getJson } from "./api.js";
import { notice } from "./dialog.js";
import { bar, h, table } from "./dom.js";
import { bytes, count, nameOf, rate } from "./format.js";
import { breadcrumbs, rootTable } from "./prefixes.js";
import { newest } from "./refresh.js";
import { linkTo } from "./route.js";

const DELIMITER = "/";

const COLUMNS = ["Prefix", "#Keys", "#Size", "#Reads/s", "#Writes/s"];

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
      content = answer(prefix, await getJson("usage", { prefix, delimiter: DELIMITER }, reading));
    } catch (problem) {
      content = notice(problem.message);
    }
    if (!reading.aborted) place.replaceChildren(...head, ...[content].flat());
  };
  read(parameters);
  return read;
}

function answer(prefix, { items, revision }) {
  if (items.length === 0) return h("p.quiet", "No keys.");
  const total = items.reduce((sum, item) => sum + item.bytes, 0);
  const rows = items.map((item) => {
    const isFolder = item.prefix !== prefix && item.prefix?.endsWith(DELIMITER);
    const name = isFolder
      ? h("a.name", { href: linkTo("usage", { prefix: item.prefix }) }, nameOf(item, "prefix"))
      : `keys directly in ${prefix || "the root"}`;
    const size = bar(item.bytes / total, bytes(item.bytes));
    return { cells: [name, count(item.keys), size, rate(item.reads_per_second), rate(item.writes_per_second)] };
  });
  return [
    table("Usage by prefix, the largest first", COLUMNS, rows, "cards sizes"),
    h("p.quiet", `Keys and values at revision ${count(revision)}. Rates are those of the node that serves this page.`),
  ];
}
