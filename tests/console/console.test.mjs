// Browser tests of the web console against a healthy cluster, with one or more users.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";

import { assertAccessible, Browser } from "./browser.mjs";
import { Cluster, Store } from "./cluster.mjs";
import { until } from "./until.mjs";

let cluster;
let store;
let browser;
let url;

before(async () => {
  cluster = await Cluster.start();
  store = new Store(cluster.urls[0]);
  browser = await Browser.start();
  url = await browser.consoleOf(cluster.urls[0]);
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

afterEach(() => browser.assertNoFaults());

const link = (page, name) => page.getByRole("link", { name, exact: true });
const button = (page, name) => page.getByRole("button", { name, exact: true });
const urlOfKey = (key) => `${url}#keys?key=${encodeURIComponent(key)}`;

const CONFIG = "listen: 80\nworkers: 8\nlog: info\n";

test("every screen is accessible, in light and dark, on desks and phones", async () => {
  await store.put("app/web", CONFIG);
  await store.put("app/web", CONFIG.replace("workers: 8", "workers: 16"));
  const screens = {
    health: (page) => page.getByRole("heading", { level: 1 }).waitFor(),
    nodes: (page) => button(page, "node-1").waitFor(),
    "nodes with a dialog": async (page) => {
      await button(page, "node-1").click();
      await page.getByText("mokv member remove node-1").waitFor();
    },
    keys: (page) => link(page, "app/").waitFor(),
    "keys?new=app/": (page) => page.getByRole("heading", { name: "New key" }).waitFor(),
    "keys?prefix=app/&key=app/web": async (page) => {
      await button(page, "Show value").click();
      await page.getByText("workers: 16").waitFor();
      await page.getByText("History").click();
      await page
        .getByRole("button", { name: /^Compare or restore/ })
        .first()
        .waitFor();
    },
    "keys with a comparison": async (page) => {
      await page
        .getByRole("button", { name: /^Compare or restore/ })
        .first()
        .click();
      await page.getByRole("dialog").getByText("workers: 8").waitFor();
    },
    watch: async (page) => {
      await page.getByText("Connected").waitFor();
      await store.put("app/seen", "1");
      await link(page, "app/seen").first().waitFor();
    },
    locks: (page) => page.getByText(/No locks are held/).waitFor(),
    usage: (page) => link(page, "app/").waitFor(),
  };
  const looks = [
    { colorScheme: "light" },
    { colorScheme: "dark" },
    { colorScheme: "light", viewport: { width: 390, height: 780 } },
  ];
  for (const look of looks) {
    const person = await browser.person(look);
    const page = await person.newPage();
    for (const [screen, show] of Object.entries(screens)) {
      if (!screen.includes(" ")) await page.goto("about:blank").then(() => page.goto(`${url}#${screen}`));
      await show(page);
      await assertAccessible(page, `${screen}, ${JSON.stringify(look)}`);
      assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${screen} is too wide`);
    }
    await person.close();
  }
});

test("a key is created, changed, restored and deleted with the keyboard alone", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(url);
  await link(page, "Keys").waitFor();
  const go = async (target, key = "Tab") => {
    await target.waitFor();
    for (let presses = 0; presses < 80; presses += 1) {
      if (await target.evaluate((element) => element === document.activeElement)) return;
      await page.keyboard.press(key);
    }
    assert.fail(`${target} can't be reached with the key ${key}`);
  };
  const press = async (target, key) => {
    await go(target, key);
    await page.keyboard.press("Enter");
  };
  await press(link(page, "Keys"));
  await press(link(page, "New key"));
  await go(page.getByRole("textbox", { name: "Key", exact: true }));
  await page.keyboard.type("keyboard/one");
  await go(page.getByLabel("Value"));
  await page.keyboard.type("first");
  await press(button(page, "Create"));
  await press(button(page, "Edit"));
  await go(page.getByLabel("Value of keyboard/one"));
  await page.keyboard.press("Control+A");
  await page.keyboard.type("second");
  await press(button(page, "Save"));
  await until("the change is saved", async () => (await store.get("keyboard/one")) === "second");
  await button(page, "Show value").waitFor();
  await press(page.locator("summary", { hasText: "History" }));
  await press(page.getByRole("button", { name: /^Compare or restore/ }));
  await press(page.getByRole("button", { name: /^Restore revision/ }));
  await until("the first value is back", async () => (await store.get("keyboard/one")) === "first");
  await button(page, "Show value").waitFor();
  await press(button(page, "Delete"), "Shift+Tab");
  await page.getByRole("dialog").getByText("keyboard/one").waitFor();
  await press(page.getByRole("dialog").getByRole("button", { name: "Delete" }));
  await until("the key is deleted", async () => (await store.get("keyboard/one")) === null);
  await page.getByText("This key does not exist.").waitFor();
  await person.close();
});

test("a key that changes while the Delete dialog is open is not deleted", async () => {
  await store.put("contested", "seen");
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(urlOfKey("contested"));
  await button(page, "Delete").click();
  const { revision } = await (await store.put("contested", "unseen")).json();
  await page.locator(".facts").getByText(`revision ${revision}`, { exact: true }).waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await page.getByText("Not deleted: the key has changed").waitFor();
  assert.equal(await store.get("contested"), "unseen");
  await person.close();
});

test("the first of 100,000 keys appear without fetching the others", async () => {
  await store.putAll(
    Array.from({ length: 100_000 }, (_, at) => `many/${String(at).padStart(6, "0")}`),
    "x",
  );
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(`${url}#keys`);
  await page.getByText("10,000+").waitFor();
  const lists = [];
  page.on("response", (response) => response.url().includes("/kv?prefix=many") && lists.push(response.json()));
  await link(page, "many/").click();
  await link(page, "000099").waitFor();
  assert.equal((await Promise.all(lists)).flatMap(({ items }) => items).length, 100);
  assert.equal(await page.locator(".list tbody tr").count(), 100);
  await page.getByText("100 shown, more on the next page.").waitFor();
  await link(page, "Next page").click();
  await link(page, "000100").waitFor();
  assert.equal(await page.locator(".list tbody tr").count(), 100);
  await page.goBack();
  await link(page, "000000").waitFor();
  await person.close();
});

test("folders come first, and a search finds a part of a name", async () => {
  await store.putAll(
    Array.from({ length: 150 }, (_, at) => `shop/a${at}`),
    "x",
  );
  await store.putAll(["shop/cache:product:1", "shop/z/Pay-Config"], "x");
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(`${url}#keys?prefix=shop/`);
  await page.getByText("100 shown").waitFor();
  assert.deepEqual((await page.locator(".list tbody a").allTextContents()).slice(0, 3), ["cache:", "z/", "a0"]);
  await page.getByRole("searchbox").fill("config");
  await button(page, "Search").click();
  await link(page, "z/Pay-Config").click();
  await page.getByRole("heading", { name: "shop/z/Pay-Config" }).waitFor();
  assert.equal(await page.locator(".list tbody tr").count(), 1);
  await page.getByRole("searchbox").fill("shop/[^az]*");
  await button(page, "Search").click();
  await link(page, "cache:product:1").waitFor();
  assert.equal(await page.locator(".list tbody tr").count(), 1);
  await person.close();
});

test("JSON is shown indented and saved as typed, and the history keeps up", async () => {
  cluster.run(["prefix", "set", "kept/", "--keep-versions", "5"]);
  await store.put("kept/json", '{"size":1}', "&ttl=30m");
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(urlOfKey("kept/json"));
  await page.getByText("History", { exact: true }).click();
  await page.locator(".history time").waitFor();
  await button(page, "Show value").click();
  assert.equal(await page.locator(".value pre").textContent(), '{\n  "size": 1\n}');
  await button(page, "Edit").click();
  await page.getByLabel("Value of kept/json").fill('{"size":');
  await button(page, "Save").click();
  await page.getByRole("dialog", { name: "Save invalid JSON?" }).getByRole("button", { name: "Cancel" }).click();
  assert.equal(await store.get("kept/json"), '{"size":1}');
  await page.getByLabel("Value of kept/json").fill('{"size":2 }');
  await button(page, "Save").click();
  await page.getByRole("cell", { name: "changed" }).waitFor();
  assert.equal(await store.get("kept/json"), '{"size":2 }');

  const ttl = async () => Number((await store.request("GET", "kept/json")).headers.get("mokv-ttl-ms"));
  await button(page, "Change TTL").click();
  await page.getByLabel("TTL (leave empty").fill("");
  await page.keyboard.press("Enter");
  await page.getByText("never", { exact: true }).waitFor();
  assert.equal(await ttl(), 0);
  await page
    .getByRole("button", { name: /^Compare or restore/ })
    .last()
    .click();
  await page.getByText("This version had a TTL.").waitFor();
  assert.deepEqual(await page.locator("dialog mark").allTextContents(), ["2", "1"]);
  await assertAccessible(page, "a comparison with a TTL");
  await page.getByRole("button", { name: /^Restore revision/ }).click();
  await until("the TTL is back", async () => (await ttl()) > 1_700_000);
  await page.getByLabel("Earlier time (UTC)").fill("2001-01-01T00:00");
  await button(page, "Look up").click();
  await page.getByRole("dialog").getByText("keeps no backup").waitFor();
  await page.keyboard.press("Escape");
  await page.getByLabel("Earlier time (UTC)").fill("2999-01-01T00:00");
  await button(page, "Look up").click();
  await page.getByText("This version had a TTL or a lease.").waitFor();
  await person.close();
});

test("two people edit a key, and neither loses a change unseen", async () => {
  await store.put("shared/config", CONFIG, "&ttl=1h");
  const people = [await browser.person(), await browser.person()];
  const [ann, ben] = await Promise.all(people.map((person) => person.newPage()));
  const begin = async (page) => {
    await page.goto(urlOfKey("shared/config"));
    await button(page, "Edit").click();
    return page.getByLabel("Value of shared/config");
  };
  const [annsField, bensField] = [await begin(ann), await begin(ben)];
  await bensField.fill(CONFIG.replace("workers: 8", "workers: 32"));
  await button(ben, "Save").click();
  await button(ben, "Show value").waitFor();
  await ann.getByText("Another client has just changed this key").waitFor();

  await annsField.fill(CONFIG.replace("listen: 80", "listen: 8080"));
  await button(ann, "Save").click();
  await ann.getByText("− workers: 32").waitFor();
  assert.equal(
    await store.get("shared/config"),
    CONFIG.replace("workers: 8", "workers: 32"),
    "Ben's change was overwritten",
  );
  await button(ann, "Discard my changes").click();
  await until("Ann's field has Ben's value", async () => /workers: 32/.test(await annsField.inputValue()));

  await annsField.fill("Ann's");
  await store.put("shared/config", "a third", "&keep_ttl=1");
  await button(ann, "Save").click();
  await ann.getByText("− a third").waitFor();
  await button(ann, "Overwrite").click();
  await button(ann, "Show value").waitFor();
  assert.equal(await store.get("shared/config"), "Ann's");
  const { headers } = await store.request("GET", "shared/config");
  assert.ok(Number(headers.get("mokv-ttl-ms")) > 3_000_000, "the ttl was lost");
  await Promise.all(people.map((person) => person.close()));
});

test("a page asks before it drops unsaved changes", async () => {
  await store.put("draft", "old");
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(urlOfKey("draft"));
  await button(page, "Edit").click();
  await page.getByLabel("Value of draft").fill("new");
  const asked = [];
  page.on("dialog", (dialog) => {
    asked.push(dialog.message());
    return asked.length === 1 ? dialog.dismiss() : dialog.accept();
  });
  await link(page, "Nodes").click();
  assert.equal(await page.getByLabel("Value of draft").inputValue(), "new");
  await link(page, "Nodes").click();
  await page.getByRole("heading", { name: "Nodes" }).waitFor();
  assert.deepEqual(asked, ["Discard your changes to draft?", "Discard your changes to draft?"]);
  await person.close();
});

test("markup in keys and values is text", async () => {
  const markup = `<script>document.title = "run"</script><img src=x onerror="document.title='run'">`;
  await store.put(markup, markup);
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(urlOfKey(markup));
  await page.getByRole("heading", { name: markup }).waitFor();
  await button(page, "Show value").click();
  assert.equal(await page.locator(".value pre").textContent(), markup);
  await page.goto(`${url}#keys?prefix=${encodeURIComponent(markup.slice(0, 9))}`);
  await page.locator(".list tbody a").first().waitFor();
  assert.equal(await page.title(), "Keys · mökv");
  assert.equal(await page.locator("main script, main img").count(), 0);
  await person.close();
});

test("a value is saved as it was, or is only for download", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  const windows = "\uFEFFone\r\ntwo\r\n";
  await store.put("exact/windows", windows);
  await store.put("exact/mixed", "one\r\ntwo\n");
  await store.put("exact/binary", Uint8Array.of(0xff, 0, 1));
  await store.put("exact/large", "x".repeat(300_000));

  await page.goto(urlOfKey("exact/windows"));
  await button(page, "Edit").click();
  await page.getByLabel("Value of exact/windows").press("Control+End");
  await page.keyboard.type("three");
  await button(page, "Save").click();
  await until("the line ends are the same", async () => {
    const saved = Buffer.from(await (await store.request("GET", "exact/windows")).arrayBuffer()).toString();
    return saved === `${windows}three`;
  });
  // Wait for the editor to close, because navigating earlier would trigger the prompt about unsaved changes.
  await button(page, "Edit").waitFor();
  await page.goto(urlOfKey("exact/mixed"));
  await page.getByRole("heading", { name: "exact/mixed" }).waitFor();
  await button(page, "Edit").click();
  await page.getByText("mixed line endings").waitFor();
  for (const key of ["exact/binary", "exact/large"]) {
    await page.goto(urlOfKey(key));
    await page.getByRole("heading", { name: key }).waitFor();
    const download = page.waitForEvent("download");
    await link(page, "Download").click();
    assert.equal((await download).suggestedFilename().replace(/\.txt$/, ""), key.split("/")[1]);
    assert.equal(await button(page, "Show value").count(), 0);
  }
  await person.close();
});

test("the editor wraps long lines, and saves them unbroken", async () => {
  const long = `${"word ".repeat(100)}${"x".repeat(500)}`;
  const person = await browser.person();
  const page = await person.newPage();
  const field = page.locator("textarea");
  const overflow = () => field.evaluate((area) => area.scrollWidth - area.clientWidth);
  await page.goto(`${url}#keys?new=long`);
  await field.fill(long);
  assert.equal(await overflow(), 0);
  await button(page, "Create").click();
  await button(page, "Edit").click();
  await field.press("Control+End");
  await page.keyboard.type("!");
  assert.equal(await overflow(), 0);
  await button(page, "Save").click();
  await button(page, "Edit").waitFor();
  assert.equal(await store.get("long"), `${long}!`);
  await person.close();
});

test("usage has the same folders as the key list", async () => {
  await store.putAll(["mix/a:b/1", "mix/a:b/2", "mix/a:c:1", "mix/a/b:1", "mix/plain"], "x");
  const person = await browser.person();
  const page = await person.newPage();
  const rows = async () => {
    const table = page.getByRole("table", { name: "Usage by prefix" });
    await table.waitFor();
    const text = (rows) => rows.map(({ cells }) => `${cells[0].textContent} ${cells[1].textContent}`);
    return (await table.locator("tbody tr").evaluateAll(text)).sort();
  };
  await page.goto(`${url}#usage?prefix=mix/`);
  assert.deepEqual(await rows(), ["keys directly under mix/ 1", "mix/a/ 1", "mix/a: 3"]);
  await link(page, "mix/a:").click();
  await link(page, "mix/a:c:").waitFor();
  assert.deepEqual(await rows(), ["mix/a:b/ 2", "mix/a:c: 1"]);

  // Other clients of the API still get groups at slashes only.
  const { items } = await (await fetch(`${store.url}/v1/usage?prefix=mix/`)).json();
  assert.deepEqual(items.map((item) => item.prefix).sort(), ["mix/", "mix/a/", "mix/a:b/"]);
  assert.equal((await fetch(`${store.url}/v1/usage?delimiters=123456789`)).status, 400);
  await person.close();
});

test("keys with unusual names open", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  for (const key of ["a/../b", "a//b", "%2F?&#=+", "line\nbreak", "ä ö/雪"]) {
    await store.put(key, `value of ${key}`);
    await page.goto(url);
    await page.goto(urlOfKey(key));
    await button(page, "Show value").click();
    assert.equal(await page.locator(".value pre").textContent(), `value of ${key}`);
    await page.getByText("History").click();
    await page.getByRole("cell", { name: "created" }).waitFor();
  }
  await person.close();
});

test("the page shows who holds a lock, and who waits", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(`${url}#locks`);
  const lock = page.getByRole("row", { name: "jobs/nightly" });
  const holder = cluster.begin(["lock", "jobs/nightly"]);
  let waiting;
  try {
    await lock.getByRole("cell", { name: `pid ${holder.pid}` }).waitFor();
    waiting = cluster.begin(["lock", "jobs/nightly"]);
    await lock.locator("summary", { hasText: "1" }).click();
    await lock.getByRole("listitem").getByText(`pid ${waiting.pid}`).waitFor();
    await assertAccessible(page, "locks");
    holder.kill("SIGINT");
    await lock.getByRole("cell", { name: "none" }).waitFor();
    await lock.getByRole("cell", { name: `pid ${waiting.pid}` }).waitFor();
  } finally {
    holder.kill();
    waiting?.kill();
  }
  await person.close();
});

test("a paused watch stands still, and then shows what it has missed", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(`${url}#watch?prefix=pause/`);
  await page.getByText("Connected").waitFor();
  await store.put("pause/1", "x");
  await link(page, "pause/1").waitFor();
  await button(page, "Pause").click();
  await store.put("pause/2", "x");
  await store.delete("pause/1");
  await page.getByText("3 changes, 2 since the pause.").waitFor();
  assert.equal(await page.locator("tbody tr").count(), 1);
  await button(page, "Resume").click();
  await link(page, "pause/2").waitFor();
  const changes = await page.locator("tbody tr").evaluateAll((rows) => rows.map((row) => row.cells[2].textContent));
  assert.deepEqual(changes, ["deleted", "created", "created"]);
  await person.close();
});

test("eight tabs watch, and those behind miss nothing", async () => {
  const person = await browser.person();
  // Override `document.hidden` to simulate background tabs, because Chromium reports every test tab as visible.
  await person.addInitScript(() => {
    let isHidden = false;
    Object.defineProperty(document, "hidden", { get: () => isHidden });
    globalThis.setHidden = (hidden) => {
      isHidden = hidden;
      document.dispatchEvent(new Event("visibilitychange"));
    };
  });
  const hide = (page, hidden) => page.evaluate((hidden) => globalThis.setHidden(hidden), hidden);
  const pages = [];
  for (let tab = 0; tab < 8; tab += 1) {
    if (tab > 0) await hide(pages[tab - 1], true);
    const page = await person.newPage();
    pages.push(page);
    await page.goto(`${url}#watch?prefix=tabs/`);
    await page.getByText("Connected").waitFor();
    await store.put(`tabs/${tab}`, "x");
    await link(page, `tabs/${tab}`).waitFor();
  }
  await hide(pages[7], true);
  await hide(pages[0], false);
  await link(pages[0], "tabs/7").waitFor();
  assert.deepEqual(
    await pages[0].locator("tbody a").allTextContents(),
    [7, 6, 5, 4, 3, 2, 1, 0].map((tab) => `tabs/${tab}`),
  );
  await person.close();
});

test("health has charts and the state of the backup", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(url);
  await page.getByRole("img", { name: /^Writes per second: peak [1-9]/ }).waitFor();
  assert.ok((await page.locator(".chart .election").count()) >= 4);
  assert.match(await page.locator(".figures").textContent(), /Backupnone/);
  await person.close();
});

test("the console works under a path", async () => {
  const person = await browser.person();
  const page = await person.newPage();
  await store.put("path/one", "below a path");
  await page.goto(`${await browser.consoleOf(cluster.urls[0], "/mokv")}#keys`);
  await link(page, "path/").click();
  await link(page, "one").click();
  await button(page, "Show value").click();
  await page.getByText("below a path").waitFor();
  await store.put("path/one", "changed");
  await page.getByText("There is a newer value").waitFor();
  await person.close();
});
