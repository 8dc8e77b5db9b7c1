// Tests the web console with authentication enabled. Users must log in and only see the keys that their roles allow.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";

import { assertAccessible, Browser } from "./browser.mjs";
import { Cluster } from "./cluster.mjs";
import { until } from "./until.mjs";

let cluster;
let browser;
let url;

before(async () => {
  cluster = await Cluster.start("--secure");
  const commands = [
    ["role", "add", "orders"],
    ["role", "grant", "orders", "readwrite", "--prefix", "orders/"],
    ["role", "grant", "orders", "read", "--prefix", "prices/"],
    ["set", "orders/1", "two chairs"],
    ["set", "prices/chair", "40"],
    ["set", "secret", "hidden"],
  ];
  commands.forEach((command) => cluster.run(command));
  cluster.run(["user", "add", "ann", "--role", "orders"], "secret\n");
  cluster.run(["user", "add", "eve"], "secret\n");
  cluster.run(["user", "add", "root", "--role", "root"], "secret\n");
  browser = await Browser.start();
  url = await browser.consoleOf(cluster.urls[0]);
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

afterEach(() => browser.assertNoFaults());

const link = (page, name) => page.getByRole("link", { name, exact: true });

async function logIn(user, password = "secret") {
  const person = await browser.person();
  const page = await person.newPage();
  await page.goto(url);
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.getByRole("button", { name: "Log in" }).click();
  return page;
}

const screens = (page) => page.locator("#nav a").evaluateAll((links) => links.map((link) => link.dataset.key));

test("a wrong password is refused with a reason", async () => {
  const page = await logIn("ann", "wrong");
  await page
    .getByRole("alert")
    .getByText(/password/)
    .waitFor();
  await assertAccessible(page, "log-in");
  await page.context().close();
});

test("the key tree begins at the prefixes that a role may read", async () => {
  const page = await logIn("ann");
  await link(page, "Keys").click();
  await link(page, "orders/").waitFor();
  assert.deepEqual(await page.locator(".list tbody a").allTextContents(), ["orders/", "prices/"]);
  await link(page, "prices/").click();
  await link(page, "chair").click();
  await page.getByRole("button", { name: "Show value" }).click();
  await page.locator(".value pre", { hasText: "40" }).waitFor();
  for (const name of ["Edit", "Delete"]) assert.equal(await page.getByRole("button", { name, exact: true }).count(), 0);
  await link(page, "all keys").click();
  await link(page, "orders/").click();
  await link(page, "1").click();
  await page.getByRole("button", { name: "Edit" }).waitFor();
  await link(page, "Watch").click();
  await page.getByText("Connected").waitFor();
  cluster.run(["set", "orders/2", "a table"]);
  await link(page, "orders/2").waitFor();
  await page.context().close();
});

test("a log-in that has ended is repeated without losing changes", async () => {
  const page = await logIn("ann");
  await page.getByRole("button", { name: "Log out" }).waitFor();
  await page.goto(`${url}#keys?key=orders/1`);
  await page.getByRole("button", { name: "Edit" }).click();
  await page.getByLabel("Value of orders/1").fill("three chairs");
  await page.context().clearCookies();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("User").fill("ann");
  await dialog.getByLabel("Password").fill("secret");
  await dialog.getByRole("button", { name: "Log in" }).click();
  await dialog.waitFor({ state: "detached" });
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByRole("button", { name: "Show value" }).click();
  await page.locator(".value pre", { hasText: "three chairs" }).waitFor();
  await page.context().close();
});

test("a user without roles sees Health and Nodes only", async () => {
  const page = await logIn("eve");
  await link(page, "Nodes").waitFor();
  assert.deepEqual(await screens(page), ["health", "nodes"]);
  await page.goto(`${url}#keys?key=secret`);
  await page.getByRole("heading", { level: 1 }).waitFor();
  assert.equal(await page.title(), "Health · mökv");
  await page.context().close();
});

test("root sees everything, and logs out", async () => {
  const page = await logIn("root");
  await link(page, "Usage").waitFor();
  assert.deepEqual(await screens(page), ["health", "nodes", "keys", "watch", "locks", "usage"]);
  assert.equal(await page.getByText("Access control is off").count(), 0);
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("Password").waitFor();
  await page.context().close();
});

function takesWrites(node) {
  try {
    cluster.run(["set", "orders/3", "a lamp", "--endpoints", `${node.rpc_addr}?routing=single`]);
    return true;
  } catch {
    return false;
  }
}

test("a logout that the cluster cannot record is reported, and can be repeated", async (t) => {
  const page = await logIn("ann");
  const logOut = page.getByRole("button", { name: "Log out" });
  await logOut.waitFor();
  const [{ name, value }] = await page.context().cookies();
  const resume = cluster.pauseFollowers();
  t.after(resume);
  await logOut.click();
  const dialog = page.getByRole("dialog", { name: "You may still be logged in" });
  await dialog.getByRole("button", { name: "Close" }).click();
  assert.equal(await page.getByLabel("Password").count(), 0);
  resume();
  for (const node of cluster.nodes) await until("the node has a majority again", () => takesWrites(node));
  await logOut.click();
  await page.getByRole("main").getByLabel("Password").waitFor();
  assert.equal(await page.getByRole("dialog").count(), 0);
  const copied = await page.request.get(`${cluster.urls[1]}/v1/me`, { headers: { cookie: `${name}=${value}` } });
  assert.equal(copied.status(), 401);
  await page.context().close();
});

test("without a majority, the login form says what to do instead", async (t) => {
  t.after(cluster.pauseFollowers());
  const page = await logIn("ann");
  await page
    .getByRole("alert")
    .getByText(/mokv doctor --tls-dir/)
    .waitFor();
  await page.context().close();
});
