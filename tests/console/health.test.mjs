// Tests that the Health screen names the node or link that is slow or failing.

import { after, afterEach, before, test } from "node:test";

import { assertAccessible, Browser } from "./browser.mjs";
import { Store } from "./cluster.mjs";
import { HANG, startMachines } from "./machines.mjs";
import { until } from "./until.mjs";

const ON_LINUX = { skip: process.platform !== "linux" };

let browser;

before(async () => {
  browser = await Browser.start();
});

after(() => browser?.stop());

afterEach(() => browser.assertNoFaults());

async function openHealth(t, machine) {
  const person = await browser.person();
  t.after(() => person.close());
  const page = await person.newPage();
  await page.goto(await browser.consoleOf(machine.url));
  await page.locator(".headline").waitFor();
  return page;
}

/** Waits until the line below the headline matches `pattern`. */
const names = (page, pattern) => page.locator(".faults", { hasText: pattern }).waitFor();

/** Waits until a cell in the row of `machine` begins with the pattern `text`. */
function shows(page, machine, column, text) {
  const cell = `.links [data-key="${machine.name}"] [data-label="${column}"]`;
  return page.locator(cell, { hasText: new RegExp(`^${text}`) }).waitFor();
}

/** Sends a write, which may fail, so that the nodes use their disks. */
const write = (machine) => new Store(machine.url).put("key", "value").catch(() => null);

test("a slow disk is named", ON_LINUX, async (t) => {
  const [leader, slow] = await startMachines(t);
  const page = await openHealth(t, leader);
  slow.delaySyncs(300);
  await until("a write succeeds", () => write(leader));
  await names(page, new RegExp(`${slow.name} \\([^)]*slow disk`));
});

test("hung disks are named, even if they stop the cluster", ON_LINUX, async (t) => {
  const [leader, follower, healthy] = await startMachines(t);
  const page = await openHealth(t, healthy);
  for (const hung of [leader, follower]) {
    hung.delaySyncs(HANG);
    await write(healthy);
    await names(page, new RegExp(`${hung.name} \\([^)]*stalled disk`));
    await shows(page, hung, "Condition", ".*stalled disk");
  }
  await page.getByText(/No leader: .* the disk is stalled on|Writes are stuck/).waitFor();
  await assertAccessible(page, "hung disks");
});

test("a cut link is named with its direction", ON_LINUX, async (t) => {
  const [leader, one, other] = await startMachines(t);
  const page = await openHealth(t, leader);
  one.cutFrom.add(other);
  await names(page, `link ${one.name} → ${other.name} (unreachable)`);
  await shows(page, one, `To ${other.name}`, "unreachable");
  await shows(page, other, `To ${one.name}`, "reachable");

  other.cutFrom.add(one);
  await shows(page, other, `To ${one.name}`, "unreachable");
  await assertAccessible(page, "a cut link");

  // A node at one end of the link gets no report from the other end.
  const atEnd = await openHealth(t, one);
  await names(atEnd, `link ${one.name} → ${other.name} (unreachable)`);
  await shows(atEnd, other, "Condition", "unknown");
});

test("a paused node is named, and its links are unknown", ON_LINUX, async (t) => {
  const [paused, follower] = await startMachines(t);
  const page = await openHealth(t, follower);
  paused.child.kill("SIGSTOP");
  await names(page, `${paused.name} (not responding)`);
  await shows(page, paused, `To ${follower.name}`, "unknown");
  await shows(page, follower, `To ${paused.name}`, "no answer");
  await assertAccessible(page, "a paused node");
  paused.child.kill("SIGCONT");
  await shows(page, paused, `To ${follower.name}`, "reachable");
  await page.getByText("(not responding)").waitFor({ state: "detached" });
});

test("health is unknown while the console's own node is paused", ON_LINUX, async (t) => {
  const [leader, own] = await startMachines(t);
  const page = await openHealth(t, own);
  own.child.kill("SIGSTOP");
  await page.getByRole("heading", { name: "The cluster's health is unknown" }).waitFor();
  await shows(page, leader, "Condition", "unknown");
  await page.getByText("Nothing needs attention").waitFor({ state: "detached" });
  await assertAccessible(page, "unknown health");
  own.child.kill("SIGCONT");
  await page.getByRole("heading", { name: "The cluster can tolerate one node failure" }).waitFor();
});
