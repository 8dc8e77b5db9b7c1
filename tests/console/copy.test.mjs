// Tests that the commands accept the revisions and times that the console shows.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Browser } from "./browser.mjs";
import { Cluster, Store } from "./cluster.mjs";

const KEY = "kept/key";

let cluster;
let store;
let browser;
let page;
let url;

before(async () => {
  cluster = await Cluster.start();
  store = new Store(cluster.urls[0]);
  cluster.run(["prefix", "set", "kept/", "--keep-versions", "9"]);
  // Pass revision 1,000, where a number could get a separator.
  for (let round = 0; round < 50; round += 1) {
    await Promise.all(Array.from({ length: 20 }, () => store.put("filler", "x")));
  }
  for (const value of ["first", "second", "third"]) {
    await store.put(KEY, value);
    await sleep(5);
  }
  browser = await Browser.start();
  url = await browser.consoleOf(cluster.urls[0]);
  page = await (await browser.person({ timezoneId: "Asia/Kolkata", locale: "de-DE" })).newPage();
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

afterEach(() => browser.assertNoFaults());

async function open(screen) {
  await page.goto("about:blank");
  await page.goto(`${url}#${screen}`);
}

/** Returns the text in a column of the history, for the key's second version. */
async function fromHistory(column) {
  await open(`keys?prefix=kept/&key=${KEY}`);
  await page.getByText("History", { exact: true }).click();
  return page.locator(`.history [data-label="${column}"]`).nth(1).innerText();
}

/** Returns the text in a column of the Watch screen, for a new change. */
async function fromWatch(column) {
  await open("watch");
  await page.getByText("Connected").waitFor();
  await store.put("filler", "x");
  return page.locator("tbody td").nth(column).innerText();
}

test("a revision from any screen is accepted", async () => {
  const valueAt = (revision) => cluster.run(["get", KEY, "--revision", revision]).trim();
  const inText = async (locator) => (await locator.innerText()).match(/revision\s+(\S*\d)/i)[1];
  assert.equal(valueAt(await fromHistory("Revision")), "second");
  assert.equal(valueAt(await inText(page.locator(".facts div", { hasText: "Created" }))), "first");
  assert.equal(valueAt(await inText(page.locator(".facts div", { hasText: "Modified" }))), "third");
  assert.equal(valueAt(await inText(page.getByText("As of revision"))), "third");
  assert.equal(valueAt(await page.locator(".list tbody td").nth(2).innerText()), "third");
  assert.equal(valueAt(await fromWatch(1)), "third");
  await open("usage");
  assert.equal(valueAt(await inText(page.getByText("at revision"))), "third");
  await open("nodes");
  await page.getByRole("button", { name: "node-1" }).click();
  assert.equal(valueAt(await inText(page.getByRole("dialog"))), "third");
});

test("a time from any screen means the same moment in every time zone", async () => {
  const assertSelects = (time, value) => {
    for (const TZ of ["UTC0", "JST-9", "PST8"]) {
      assert.match(cluster.run(["history", KEY, "--at", time], "", { TZ }), value, `${time} in ${TZ}`);
    }
  };
  const changed = await fromHistory("Time (UTC)");
  assertSelects(changed, /second/);
  const field = page.getByLabel("Earlier time (UTC)");
  for (const invalid of ["noon", "2026-02-30 12:00", "2026-02-03 25:00"]) {
    await field.fill(invalid);
    assert.match(await field.evaluate((input) => input.validationMessage), /^Enter a time/);
  }
  for (const time of [changed, changed.replace("T", " ").replace("Z", "")]) {
    await field.fill(time);
    await field.press("Enter");
    await page.getByRole("dialog").getByText("+ second").waitFor();
    await page.keyboard.press("Escape");
  }
  assertSelects(await fromWatch(0), /third/);

  await open("health");
  await page.locator(".headline").waitFor();
  const leader = await cluster.killLeader();
  const finding = page.getByText(new RegExp(`took over from ${leader} at .*(has ended|restarted)`)).first();
  assertSelects((await finding.innerText()).match(/ at (.*?): /)[1], /third/);
  assertSelects(await page.locator(".log time").first().innerText(), /third/);
});
