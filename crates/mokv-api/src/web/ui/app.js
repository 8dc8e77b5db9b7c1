// Entry point of the console. Loads the current user and shows the screen selected by the URL.

import { Access } from "./access.js";
import { onLoginRequired, postJson } from "./api.js";
import { newestCluster, onCluster, readCluster } from "./cluster.js";
import { ask } from "./dialog.js";
import { h, update } from "./dom.js";
import { hideFrame, showFrame } from "./frame.js";
import * as health from "./health.js";
import * as keys from "./keys.js";
import * as locks from "./locks.js";
import { showLogin } from "./login.js";
import * as nodes from "./nodes.js";
import { currentRoute, mayLeave } from "./route.js";
import * as usage from "./usage.js";
import * as watch from "./watch.js";

/** The screens in navigation order. Screens with `readsKeys` are hidden from users who cannot read any keys. */
const SCREENS = {
  health: { title: "Health", show: health.show, readsKeys: false },
  nodes: { title: "Nodes", show: nodes.show, readsKeys: false },
  keys: { title: "Keys", show: keys.show, readsKeys: true },
  watch: { title: "Watch", show: watch.show, readsKeys: true },
  locks: { title: "Locks", show: locks.show, readsKeys: true },
  usage: { title: "Usage", show: usage.show, readsKeys: true },
};

/**
 * Time to wait for the user's permissions before showing the health screen anyway. Permissions cannot be loaded while
 * the cluster has no leader.
 */
const PATIENCE_MS = 1_000;

const RETRY_MS = 2_000;

const main = document.getElementById("main");
const account = document.getElementById("account");

let access = Access.UNKNOWN;
/** Aborts all requests and listeners when the user's session ends. */
let session = new AbortController();
/** Aborts the current screen's requests and listeners when the user navigates away. */
let visit = new AbortController();
const NOTHING = { name: "", url: "", update: undefined };
let shown = NOTHING;

const wait = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function start() {
  end();
  const { signal } = session;
  const known = loadAccess(signal);
  await Promise.race([known, wait(PATIENCE_MS)]);
  if (signal.aborted) return;
  addEventListener("hashchange", changeScreen, { signal });
  changeScreen();
  onCluster(frame, signal);
  readCluster(signal);
  await known;
  if (!signal.aborted) changeScreen();
}

function end() {
  session.abort();
  visit.abort();
  session = new AbortController();
  access = Access.UNKNOWN;
  shown = NOTHING;
}

async function loadAccess(signal) {
  while (!signal.aborted && access === Access.UNKNOWN) {
    try {
      const loaded = await Access.load(signal);
      if (signal.aborted) return;
      access = loaded;
      update(account, access.user && [h("span", access.user), h("button.quiet", { onclick: logOut }, "Log out")]);
    } catch {
      // Retry silently, because the cluster health poll already shows errors to the user.
      await wait(RETRY_MS);
    }
  }
}

/** Shows the login form. If a session has expired, the form opens in a dialog so that unsaved changes are kept. */
function logIn() {
  if (access === Access.UNKNOWN) {
    end();
    session.abort();
    hideFrame();
    account.replaceChildren();
    document.title = "Log in · mökv";
    showLogin(main, start);
  } else if (!document.querySelector("dialog.again")) {
    const dialog = h("dialog.again", { "aria-label": "Log in again" });
    document.body.append(dialog);
    dialog.showModal();
    dialog.addEventListener("close", () => dialog.remove());
    showLogin(dialog, async () => {
      dialog.close();
      if ((await Access.load()).user !== access.user) start();
    });
  }
}

async function logOut() {
  if (!mayLeave()) return;
  try {
    await postJson("logout", {});
  } catch (problem) {
    await ask("You may still be logged in", h("p", `The logout was not confirmed. Try again. (${problem.message})`));
    return;
  }
  // Another request may have noticed the logout first, and opened the login dialog.
  document.querySelector("dialog.again")?.close();
  start();
}

function screens() {
  return Object.entries(SCREENS).filter(([, screen]) => access.readsKeys || !screen.readsKeys);
}

function frame() {
  showFrame(screens(), shown.name, access, newestCluster());
}

function changeScreen() {
  const route = currentRoute();
  const url = location.hash;
  const name = screens().some(([name]) => name === route.screen) ? route.screen : "health";
  if (name === shown.name && url === shown.url) {
    frame();
    return;
  }
  if (!mayLeave()) {
    history.replaceState(null, "", shown.url || "#");
    return;
  }
  if (name === shown.name && shown.update) {
    shown.url = url;
    shown.update(route.parameters);
    return;
  }
  visit.abort();
  visit = new AbortController();
  const isFirst = shown === NOTHING;
  const { title, show } = SCREENS[name];
  document.title = `${title} · mökv`;
  main.replaceChildren();
  shown = { name, url, update: show(main, route.parameters, { access, signal: visit.signal }) };
  frame();
  if (!isFirst) main.focus();
}

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
onLoginRequired(logIn);
start();
