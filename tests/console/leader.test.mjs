// Tests how the web console behaves when the leader fails.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { Browser } from "./browser.mjs";
import { Cluster, Store } from "./cluster.mjs";
import { Front } from "./front.mjs";
import { until } from "./until.mjs";

let cluster;
let browser;
let front;

before(async () => {
  cluster = await Cluster.start();
  browser = await Browser.start();
  front = await Front.start(cluster.urls);
});

after(async () => {
  await browser?.stop();
  await front?.stop();
  await cluster?.stop();
});

/** Writes keys continuously, retrying while there is no leader. Returns a function that stops the writer. */
function writeSteadily(store) {
  let isEnded = false;
  const keys = [];
  const writing = (async () => {
    for (let number = 0; !isEnded; number += 1) {
      const key = `steady/${String(number).padStart(5, "0")}`;
      await until(`${key} is written`, () => store.put(key, "x").catch(() => null));
      keys.push(key);
    }
  })();
  return async () => {
    isEnded = true;
    await writing;
    return keys;
  };
}

test("the page says why a leader was replaced, and a watch misses nothing", async () => {
  const [, follower] = cluster.urls;
  const person = await browser.person();
  const watch = async (console) => {
    const page = await person.newPage();
    await page.goto(`${console}#watch?prefix=steady/`);
    await page.getByText("Connected").waitFor();
    return page;
  };
  // Open one page on a follower, and another through a proxy that prefers the leader.
  const watching = [await watch(await browser.consoleOf(follower)), await watch(`${front.url}/ui/`)];
  const health = await person.newPage();
  await health.goto(`${await browser.consoleOf(follower)}#health`);
  await health.getByText("All 3 voters are responding.").waitFor();

  const end = writeSteadily(new Store(follower));
  for (const page of watching) await page.locator("tbody a").nth(3).waitFor();
  const polls = [];
  health.on("requestfinished", (request) => request.url().includes("/v1/findings") && polls.push(request));
  const lost = await cluster.killLeader();
  const reason = health.locator(".finding p", { hasText: new RegExp(` took over from ${lost} `) });
  await reason.waitFor();
  const answers = await Promise.all(polls.map(async (request) => (await request.response()).json()));
  const unexplained = answers
    .filter(({ nodes }) => nodes.some((node) => node.state === "leader" && node.name !== lost))
    .filter(({ findings }) => !findings.some((finding) => finding.kind === "election"));
  // One poll can fall between the election and its entry in the journal.
  assert.ok(unexplained.length <= 1, `${unexplained.length} polls showed the new leader without a reason`);

  const newest = async () => Number((await watching[0].locator("tbody a").first().textContent()).split("/")[1]);
  const first = await newest();
  await until("changes go on", async () => (await newest()) > first + 5);
  const keys = await end();
  for (const page of watching) {
    await page.getByText(keys.at(-1)).waitFor();
    const seen = (await page.locator("tbody a").allTextContents()).reverse();
    // Deduplicate the keys before comparing, because a retried write can appear twice.
    assert.deepEqual([...new Set(seen)], keys.slice(-new Set(seen).size));
    assert.ok(seen.length >= Math.min(keys.length, 400), `${seen.length} of ${keys.length}`);
  }
  browser.assertNoFaults();
  await person.close();
});

test("without a majority the page opens, and says which nodes are missing", async () => {
  const [first] = cluster.urls;
  // Wait for `mokv dev` to restart the node that the previous test killed.
  await until("the first node is back", () =>
    fetch(`${first}/readyz`).then(
      (answer) => answer.ok,
      () => false,
    ),
  );
  const person = await browser.person();
  const page = await person.newPage();
  const resume = cluster.pauseFollowers();
  try {
    await page.goto(`${await browser.consoleOf(first)}#keys`);
    await page.getByText(/^Critical: No leader.*node-/).waitFor();
    await page.getByRole("link", { name: /^Health/ }).click();
    await page.getByRole("heading", { name: "No leader: writes fail" }).waitFor();
  } finally {
    resume();
  }
  await page.getByRole("link", { name: "Keys" }).click();
  await page.getByLabel("Go to a key or prefix").waitFor();
  browser.assertNoFaults();
  await person.close();
});
