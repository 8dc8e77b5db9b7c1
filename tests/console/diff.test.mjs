// Unit tests for the console's line diff. These tests run without a browser.

import assert from "node:assert/strict";
import { test } from "node:test";

const FOLDER = new URL("../../crates/mokv-server/src/rpc/web/ui/", import.meta.url);

// Stub the DOM `Node` class, which the diff module only needs for rendering.
globalThis.Node = class {};
const { compareLines } = await import(new URL("diff.js", FOLDER));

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
