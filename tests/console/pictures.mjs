// Takes the pictures in docs/images from real three-node clusters. It needs Linux, and takes about two minutes.
//
// usage: BINARY=target/release/mokv CHROMIUM=/usr/bin/chromium node tests/console/pictures.mjs
//
// Run tests/console/run once before, to install Playwright.

import { mkdirSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { Browser } from "./browser.mjs";
import { Cluster, Store } from "./cluster.mjs";
import { HANG, startMachines } from "./machines.mjs";

const IMAGES = fileURLToPath(new URL("../../docs/images/", import.meta.url));

const WIDTH = 1200;

/** How long clients write before the first picture, so that the rates and latencies have settled. */
const WARM_UP_MS = 65_000;

const CONFIG_KEY = "config/checkout/settings.yaml";

function settings(workers, timeout) {
  const database = "database:\n  host: orders-db.internal\n  pool_size: 20\n";
  return `workers: ${workers}\nrequest_timeout: ${timeout}\ncurrency: EUR\n${database}`;
}

function numbered(prefix, length) {
  return Array.from({ length }, (_, at) => `${prefix}${1000 + at}`);
}

async function fill(store) {
  await store.putAll(numbered("users/", 8_420), '{"plan":"team","region":"eu-west","seats":12,"active":true}');
  await store.putAll(numbered("routes/", 640), '{"upstream":"10.0.4.17:8080","weight":100}');
  await store.put(CONFIG_KEY, settings(8, "5s"));
  for (const name of ["feature-flags.json", "payment-providers.json", "rate-limits.json", "tax-rates.json"]) {
    await store.put(`config/checkout/${name}`, "{}");
  }
  await store.put("config/checkout/maintenance-banner", "Back at 14:00 UTC", "&ttl=45m");
  await store.put("config/search/settings.yaml", "shards: 4\n");
  await store.put(CONFIG_KEY, settings(16, "5s"));
  await store.put(CONFIG_KEY, settings(32, "500ms"));
}

/** Writes sessions at a steady rate until `signal` is aborted. */
async function writeSessions(store, signal) {
  for (let number = 0; !signal.aborted; number += 1) {
    await store.put(`sessions/${number % 1500}`, '{"user":1042,"cart":3}', "&ttl=30m");
    await sleep(10);
  }
}

async function takePictures(page, url) {
  const take = async (name, height) => {
    await page.setViewportSize({ width: WIDTH, height });
    await page.mouse.move(0, 0);
    await page.evaluate(() => scrollTo(0, 0));
    await page.evaluate(() => document.activeElement.blur());
    await page.screenshot({ path: `${IMAGES}console-${name}.png` });
  };
  await page.goto(`${url}#health`);
  await page.getByText("All 3 voters are responding.").waitFor();
  await take("overview", 900);

  await page.goto(`${url}#nodes`);
  await page.getByRole("button", { name: "node-2" }).waitFor();
  await take("nodes", 325);

  await page.goto(`${url}#keys?prefix=config/checkout/&key=${CONFIG_KEY}`);
  await page.getByRole("button", { name: "Show value" }).click();
  await page.getByText("History", { exact: true }).click();
  const compare = page.getByRole("button", { name: /^Compare or restore/ }).first();
  await compare.waitFor();
  await take("keys", 635);

  await compare.click();
  await page.getByRole("button", { name: /^Restore revision/ }).waitFor();
  await page.evaluate(() => document.activeElement.blur());
  // Cut off the dialog's rounded border, through which the page shows.
  const { x, y, width, height } = await page.getByRole("dialog").boundingBox();
  const clip = { x: x + 6, y: y + 6, width: width - 12, height: height - 12 };
  await page.screenshot({ path: `${IMAGES}console-restore.png`, clip });
}

async function takeFaults(browser, page) {
  let stop;
  try {
    const [leader, one, other] = await startMachines({ after: (cleanUp) => (stop = cleanUp) });
    one.cutFrom.add(other);
    other.delaySyncs(HANG);
    await new Store(leader.url).put(CONFIG_KEY, settings(8, "5s"));
    await page.setViewportSize({ width: WIDTH, height: 475 });
    await page.goto(await browser.consoleOf(leader.url));
    await page.locator(".faults", { hasText: "stalled disk" }).waitFor();
    await page.screenshot({ path: `${IMAGES}console-faults.png` });
  } finally {
    await stop?.();
  }
}

mkdirSync(IMAGES, { recursive: true });
const cluster = await Cluster.start();
const writing = new AbortController();
let browser;
let writer;
try {
  const store = new Store(cluster.urls[0]);
  cluster.run(["prefix", "set", "config/", "--keep-versions", "20"]);
  await fill(store);
  writer = writeSessions(store, writing.signal);
  await sleep(WARM_UP_MS / 2);
  cluster.run(["member", "transfer-leader"]);
  await sleep(WARM_UP_MS);
  browser = await Browser.start();
  const person = await browser.person({ viewport: { width: WIDTH, height: 680 }, colorScheme: "light" });
  await takePictures(await person.newPage(), await browser.consoleOf(cluster.urls[0]));
  await takeFaults(browser, await person.newPage());
  browser.assertNoFaults();
} finally {
  writing.abort();
  await Promise.allSettled([writer, browser?.stop()]);
  await cluster.stop();
}
