// DOM helpers. Strings are always inserted as text nodes, so keys and values cannot inject HTML.

/** @typedef {Node | string | number | null | undefined | false | Child[]} Child */

const HANDLERS = ["onclick", "onsubmit", "oninput", "ontoggle", "onkeydown"];

/**
 * Creates an element: `h("a.quiet", { href: "#keys" }, "Keys")`.
 * @param {string} tag the tag name, optionally followed by `.class` names
 * @param {...(Record<string, any> | Child)} rest attributes and `on...` handlers, then children
 * @returns {any}
 */
export function h(tag, ...rest) {
  const [name, ...classes] = tag.split(".");
  const element = document.createElement(name);
  if (classes.length > 0) element.className = classes.join(" ");
  for (const [attribute, value] of Object.entries(isAttributes(rest[0]) ? rest.shift() : {})) {
    if (attribute.startsWith("on")) element[attribute] = value;
    else if (value !== null && value !== undefined && value !== false) {
      element.setAttribute(attribute, value === true ? "" : value);
    }
  }
  element.append(...nodes(rest));
  return element;
}

function isAttributes(value) {
  return typeof value === "object" && value !== null && !(value instanceof Node) && !Array.isArray(value);
}

/** @param {Child[]} children */
function nodes(children) {
  const shown = children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false);
  return shown.map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/**
 * Patches the contents of `place` to match `children`. Existing elements are reused, which preserves focus, text
 * selection and expanded `<details>`. Elements are matched by their `data-key` attribute, or else by position.
 * @param {Element} place
 * @param {...Child} children
 */
export function update(place, ...children) {
  updateChildren(place, nodes(children));
}

function updateChildren(place, wanted) {
  const byKey = new Map([...place.children].filter(keyOf).map((child) => [keyOf(child), child]));
  let next = place.firstChild;
  for (const node of wanted) {
    const same = keyOf(node) ? byKey.get(keyOf(node)) : next && !keyOf(next) ? next : null;
    if (!same || same.nodeName !== node.nodeName) {
      place.insertBefore(node, next);
      continue;
    }
    if (same === next) next = next.nextSibling;
    else place.insertBefore(same, next);
    updateNode(same, node);
  }
  while (next) {
    const outdated = next;
    next = next.nextSibling;
    outdated.remove();
  }
}

function keyOf(node) {
  return node.dataset?.key;
}

function updateNode(old, wanted) {
  if (!(old instanceof Element)) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    // Keep the `open` attribute, so that a refresh does not collapse a `<details>` that the user has expanded.
    if (!wanted.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const handler of HANDLERS) old[handler] = wanted[handler];
  updateChildren(old, [...wanted.childNodes]);
}

/**
 * Creates a table. With the class `cards`, each row is displayed as a card on narrow screens.
 * @param {string} caption for screen readers
 * @param {string[]} columns column titles, where a leading `#` marks a numeric column
 * @param {{ key?: string, cells: Child[], class?: string }[]} rows
 * @param {string} [classes]
 */
export function table(caption, columns, rows, classes = "") {
  const isNumber = columns.map((column) => column.startsWith("#"));
  const titles = columns.map((column) => column.replace("#", ""));
  const head = titles.map((title, at) => h("th", { scope: "col", class: isNumber[at] && "number" }, title));
  const row = ({ key, cells, class: kind }) =>
    h(
      "tr",
      { "data-key": key, class: kind },
      cells.map((cell, at) => h("td", { "data-label": titles[at], class: isNumber[at] && "number" }, cell)),
    );
  return h(
    "table",
    { class: classes || null },
    h("caption.hidden", caption),
    h("thead", h("tr", head)),
    h("tbody", rows.map(row)),
  );
}

/**
 * Renders a progress bar with a text label.
 * @param {number} share the filled fraction, from 0 to 1
 */
export function bar(share, text) {
  const filled = Math.max(0, Math.min(1, share || 0));
  const kind = filled >= 0.9 && "full";
  return [
    h("progress", { max: 1, value: filled.toFixed(3), "aria-hidden": "true", class: kind }),
    h("span.amount", text),
  ];
}
