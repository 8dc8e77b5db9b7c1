// Launches Chromium for the console tests and records page errors, policy violations and requests to other hosts.

import assert from "node:assert/strict";

import axe from "axe-core";
import { chromium } from "playwright-core";

import { Front } from "./front.mjs";

export class Browser {
  static async start() {
    const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-quic"] });
    return new Browser(browser);
  }

  constructor(browser) {
    this.browser = browser;
    this.fronts = [];
    this.faults = [];
  }

  /** Returns the URL of a node's web console, starting a reverse proxy if one is needed. */
  async consoleOf(node, path) {
    if (!process.env.FILES && !path) return `${node}/ui/`;
    const front = await Front.start([node], path);
    this.fronts.push(front);
    return `${front.url}/ui/`;
  }

  /**
   * Creates a browser context with its own cookies, to represent one user.
   * @param {import("playwright-core").BrowserContextOptions} [options]
   */
  async person(options = {}) {
    const context = await this.browser.newContext({ ignoreHTTPSErrors: true, ...options });
    context.setDefaultTimeout(60_000);
    context.on("request", (request) => this.checkRequest(request));
    context.on("weberror", (error) => this.faults.push(`${error.error().stack}`));
    context.on("console", (message) => {
      if (/Content Security Policy/i.test(message.text())) this.faults.push(message.text());
    });
    return context;
  }

  checkRequest(request) {
    const url = new URL(request.url());
    if (url.protocol === "data:" || url.protocol === "blob:") return;
    const page = request.isNavigationRequest() ? url : new URL(request.frame().url());
    const home = page.href.replace(/ui\/.*$/, "");
    if (!url.href.startsWith(home)) this.faults.push(`${page} asked for ${url}`);
  }

  /** Asserts that no page contacted another host, violated its content security policy, or threw an error. */
  assertNoFaults() {
    const faults = this.faults.splice(0);
    assert.deepEqual(faults, []);
  }

  async stop() {
    await this.browser.close();
    await Promise.all(this.fronts.map((front) => front.stop()));
  }
}

/** Asserts that axe finds no accessibility violations on the page. */
export async function assertAccessible(page, what) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  const found = violations.map(
    ({ id, nodes }) => `${id}: ${nodes.map((node) => `${node.html} ${node.failureSummary}`).join("\n")}`,
  );
  assert.deepEqual(found, [], what);
}
