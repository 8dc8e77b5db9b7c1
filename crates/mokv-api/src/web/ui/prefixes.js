// Prefix navigation: breadcrumbs, and the list of prefixes that the user may read.

import { h, table } from "./dom.js";
import { visible } from "./format.js";
import { linkTo } from "./route.js";

/** @param {string} screen the screen that the links lead to */
export function breadcrumbs(screen, prefix, access) {
  const root = access.roots.find((root) => root.prefix !== undefined && prefix.startsWith(root.prefix))?.prefix ?? "";
  const steps = prefix
    .slice(root.length)
    .split(/(?<=[/:])/)
    .filter((step) => step !== "");
  const ends = steps.map((_, at) => root + steps.slice(0, at + 1).join(""));
  const links = steps.map((step, at) => [ends[at], visible(step)]);
  if (root !== "") links.unshift([root, visible(root)]);
  const item = ([end, text]) =>
    h("li", h("a", { href: linkTo(screen, { prefix: end }), "aria-current": end === prefix && "location" }, text));
  const top = h("li", h("a", { href: linkTo(screen), "aria-current": prefix === "" && "location" }, "all keys"));
  return h(
    "nav.path",
    { "aria-label": "Prefix" },
    h("ol", (root === "" || access.roots.length > 1) && top, links.map(item)),
  );
}

/** Renders a table of the prefixes and keys that a restricted user may read. */
export function rootTable(screen, access) {
  const rows = access.roots.map((root) => {
    const isKey = root.key !== undefined;
    const name = h("a.name", { href: linkTo(isKey ? "keys" : screen, root) }, visible(root.key ?? root.prefix));
    return { cells: [name, isKey ? "key" : "prefix"] };
  });
  return table("Keys and prefixes that you can read", ["You can read", "Type"], rows);
}
