// Computes and renders a line-by-line diff, and marks the changed words.

import { h } from "./dom.js";
import { count } from "./format.js";
import { indented, isJson } from "./json.js";

/** Maximum edit distance to search for. Larger diffs are too slow to compute and are shown as one replaced block. */
const EDITS_MAX = 1_000;

/** Number of unchanged lines to show around each change. */
const CONTEXT = 3;

/** Maximum number of changed lines in which words are marked. Comparing more would slow down the page. */
const MARKED_LINES_MAX = 200;

const WORD = /[\p{L}\p{N}_]+|./gsu;

/** @typedef {{ sign: " " | "-" | "+", text: string }} Line A line or a word. */

/** @returns {Line[]} */
export function compareLines(oldText, newText) {
  return compare(oldText.split("\n"), newText.split("\n"));
}

/**
 * Splits both lines into the parts that they share and those that differ.
 * @returns {Line[]}
 */
export function compareWords(oldLine, newLine) {
  const parts = [];
  for (const { sign, text } of compare(oldLine.match(WORD) ?? [], newLine.match(WORD) ?? [])) {
    if (parts.at(-1)?.sign === sign) parts.at(-1).text += text;
    else parts.push({ sign, text });
  }
  return parts;
}

/** Returns the parts of each line that replaces another line, and of the replaced line, by the line's index. */
function changedWords(lines) {
  const words = new Map();
  let removed = [];
  lines.forEach(({ sign, text }, at) => {
    if (sign === " " || (sign === "-" && lines[at - 1]?.sign === "+")) removed = [];
    if (sign === "-") removed.push(at);
    if (sign !== "+" || removed.length === 0 || words.size >= MARKED_LINES_MAX) return;
    const old = removed.shift();
    const parts = compareWords(lines[old].text, text);
    words.set(old, parts).set(at, parts);
  });
  return words;
}

function compare(before, after) {
  let start = 0;
  while (start < Math.min(before.length, after.length) && before[start] === after[start]) start += 1;
  let end = 0;
  const rest = Math.min(before.length, after.length) - start;
  while (end < rest && before[before.length - 1 - end] === after[after.length - 1 - end]) end += 1;
  const equal = (lines) => lines.map((text) => ({ sign: " ", text }));
  return [
    ...equal(before.slice(0, start)),
    ...shortestEdit(before.slice(start, before.length - end), after.slice(start, after.length - end)),
    ...equal(before.slice(before.length - end)),
  ];
}

/** Computes the shortest edit script using Myers' algorithm ("An O(ND) Difference Algorithm", 1986). */
function shortestEdit(before, after) {
  const max = Math.min(before.length + after.length, EDITS_MAX);
  // For each diagonal, the furthest line of `before` reached so far. Diagonal 0 is stored at index `max + 1`.
  const reached = new Int32Array(2 * max + 3);
  const earlier = [];
  for (let edits = 0; edits <= max; edits += 1) {
    earlier.push(reached.slice());
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const at = diagonal + max + 1;
      let x = isInsertion(reached, at, diagonal, edits) ? reached[at + 1] : reached[at - 1] + 1;
      while (x < before.length && x - diagonal < after.length && before[x] === after[x - diagonal]) x += 1;
      reached[at] = x;
      if (x >= before.length && x - diagonal >= after.length) return trace(before, after, earlier, max);
    }
  }
  const lines = (sign, texts) => texts.map((text) => ({ sign, text }));
  return [...lines("-", before), ...lines("+", after)];
}

function isInsertion(reached, at, diagonal, edits) {
  return diagonal === -edits || (diagonal !== edits && reached[at - 1] < reached[at + 1]);
}

/** Reconstructs the diff by backtracking from the end of both texts. */
function trace(before, after, earlier, max) {
  const lines = [];
  let [x, y] = [before.length, after.length];
  for (let edits = earlier.length - 1; edits > 0; edits -= 1) {
    const diagonal = x - y;
    const at = diagonal + max + 1;
    const isAdded = isInsertion(earlier[edits], at, diagonal, edits);
    const fromX = earlier[edits][isAdded ? at + 1 : at - 1];
    const fromY = fromX - (isAdded ? diagonal + 1 : diagonal - 1);
    while (x > fromX + (isAdded ? 0 : 1) && y > fromY + (isAdded ? 1 : 0)) {
      lines.push({ sign: " ", text: before[--x] });
      y -= 1;
    }
    lines.push(isAdded ? { sign: "+", text: after[--y] } : { sign: "-", text: before[--x] });
  }
  while (x > 0) lines.push({ sign: " ", text: before[--x] });
  return lines.reverse();
}

/**
 * @param {{ name: string, text: string }} before
 * @param {{ name: string, text: string }} after
 */
export function showDiff({ name: oldName, text: oldText }, { name: newName, text: newText }) {
  if (oldText === newText) return h("p.quiet", "Both values are the same.");
  // Compare JSON in its indented form, unless that would hide the whole difference.
  const isIndented = isJson(oldText) && isJson(newText) && indented(oldText) !== indented(newText);
  const lines = isIndented ? compareLines(indented(oldText), indented(newText)) : compareLines(oldText, newText);
  const words = changedWords(lines);
  const isNear = (at) => lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some((line) => line.sign !== " ");
  const shown = [];
  let skipped = 0;
  const flush = () => {
    if (skipped > 0) shown.push(h("span.skipped", `${count(skipped)} unchanged ${skipped === 1 ? "line" : "lines"}\n`));
    skipped = 0;
  };
  lines.forEach(({ sign, text }, at) => {
    if (!isNear(at)) {
      skipped += 1;
      return;
    }
    flush();
    const tag = { "-": "del", "+": "ins", " ": "span" }[sign];
    const marked = words
      .get(at)
      ?.map((part) => (part.sign === " " ? part.text : part.sign === sign && h("mark", part.text)));
    shown.push(h(tag, `${sign === "-" ? "−" : sign} `, marked ?? text, "\n"));
  });
  flush();
  return h(
    "figure.diff",
    h("figcaption", h("del", `− ${oldName}`), " ", h("ins", `+ ${newName}`)),
    h("pre", { tabindex: 0 }, shown),
  );
}
