// Unit tests for the console's diff, JSON formatting and charts. These tests run without a browser.

import assert from "node:assert/strict";
import { test } from "node:test";

const FOLDER = new URL("../../crates/mokv-api/src/web/ui/", import.meta.url);

// Stub the DOM `Node` class, which the diff module only needs for rendering.
globalThis.Node = class {};
const { compareLines, compareWords } = await import(new URL("diff.js", FOLDER));
const { indented } = await import(new URL("json.js", FOLDER));
const { elections, series } = await import(new URL("charts.js", FOLDER));

const side = (lines, sign) => lines.filter((line) => line.sign !== sign).map((line) => line.text);

test("a comparison has both texts, and as few changes as possible", () => {
  const shown = compareLines("a\nb\nc\nd", "a\nx\nc\nd\ne").map(({ sign, text }) => sign + text);
  assert.deepEqual(shown, [" a", "-b", "+x", " c", " d", "+e"]);
  let seed = 1;
  const random = (below) => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % below;
  };
  const text = () => Array.from({ length: random(9) }, () => "abc"[random(3)]).join("\n");
  for (let round = 0; round < 5_000; round += 1) {
    const [before, after] = [text(), text()];
    const lines = compareLines(before, after);
    assert.equal(side(lines, "+").join("\n"), before);
    assert.equal(side(lines, "-").join("\n"), after);
  }
});

test("texts that differ everywhere are compared quickly", () => {
  const text = (start) => Array.from({ length: 50_000 }, (_, line) => start + line).join("\n");
  const lines = compareLines(text(0), text(1_000_000));
  assert.equal(lines.length, 100_000);
});

test("only the changed words are marked", () => {
  const parts = compareWords("timeout: 5s, retries: 3", "timeout: 50s, retries: 3");
  assert.deepEqual(
    parts.map(({ sign, text }) => sign + text),
    [" timeout: ", "-5s", "+50s", " , retries: 3"],
  );
});

test("indenting JSON changes only white space", () => {
  const text = String.raw`{"id":12345678901234567890,"id":[1.0,{ }],"s":"a, \" {b}"}`;
  const lines = [
    "{",
    '  "id": 12345678901234567890,',
    '  "id": [',
    "    1.0,",
    "    {}",
    "  ],",
    '  "s": "a, \\" {b}"',
    "}",
  ];
  assert.equal(indented(text), lines.join("\n"));
  assert.equal(indented("{broken"), "{broken");
});

test("a chart combines the nodes, leaves gaps, and marks each election once", () => {
  const load = (...ago) => ago.map((ago_ms) => ({ ago_ms, reads: 5 }));
  const nodes = [{ load: load(13_000, 3_000) }, { load: load(9_000) }, {}];
  const points = series(nodes, { field: "reads", combine: (values) => values.reduce((one, other) => one + other) });
  assert.deepEqual(
    points.slice(-3).map(({ value }) => value),
    [null, 5, 10],
  );
  const events = [
    [9, 2],
    [8, 2],
    [-1e6, 1],
  ].map(([time_ms, term]) => ({ kind: "leader", time_ms, term }));
  assert.deepEqual(elections(events, 10), [events[1]]);
});
