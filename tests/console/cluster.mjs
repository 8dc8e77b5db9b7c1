// Starts and controls a local cluster that runs the binary under test.

import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { until } from "./until.mjs";

const BINARY = process.env.BINARY;

/** Offsets from the base port of the RPC, gossip and metrics ports of all three nodes. */
const OFFSETS = [0, 1, 10, 11, 20, 21, 60, 70, 80];

/** Maximum number of operations that a node accepts in one transaction. */
const BATCH = 128;

async function isFree(port) {
  const server = createServer();
  return new Promise((resolve) => {
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

/** Returns a free base port, from a range that no other suite uses. */
export async function freePorts() {
  for (let base = 19_000; base < 20_000; base += 100) {
    const free = await Promise.all(OFFSETS.map((offset) => isFree(base + offset)));
    if (free.every(Boolean)) return base;
  }
  throw new Error("no ports are free between 19000 and 20000");
}

/**
 * Returns the environment for a child process. Inherited MOKV_* variables are removed, because nodes reject unknown
 * settings.
 */
export function environment(more = {}) {
  const kept = Object.entries(process.env).filter(([name]) => !name.startsWith("MOKV_"));
  return { ...Object.fromEntries(kept), ...more };
}

export class Cluster {
  /** @param {string[]} options Extra command-line arguments for `mokv dev`. */
  static async start(...options) {
    const directory = mkdtempSync(join(tmpdir(), "mokv-console-"));
    const port = await freePorts();
    const ports = ["--rpc-port", String(port), "--metrics-port", String(port + 60)];
    const args = ["dev", ...ports, "--data-dir", directory, "-o", "json", ...options];
    const child = spawn(BINARY, args, { env: environment(), stdio: ["ignore", "pipe", "pipe"] });
    let [output, errors] = ["", ""];
    child.stdout.on("data", (text) => (output += text));
    child.stderr.on("data", (text) => (errors += text));
    const exited = new Promise((resolve) => child.once("exit", resolve));
    await until("the cluster is up", () => {
      if (child.exitCode !== null) throw new Error(`mokv dev ended: ${errors}`);
      return output.includes("\n");
    });
    return new Cluster(child, exited, directory, JSON.parse(output).nodes, options.includes("--secure"));
  }

  constructor(child, exited, directory, nodes, isSecure) {
    Object.assign(this, { child, exited, directory, nodes, isSecure });
  }

  /** URLs of all nodes, starting with the initial leader. */
  get urls() {
    const scheme = this.isSecure ? "https" : "http";
    const nodes = this.nodes.toSorted((one, other) => Number(other.is_leader) - Number(one.is_leader));
    return nodes.map((node) => `${scheme}://${node.rpc_addr}`);
  }

  /** Environment variables that let the CLI connect to the cluster with full permissions. */
  get environment() {
    const tls = this.isSecure ? { MOKV_TLS_DIR: join(this.directory, "certs/dev") } : {};
    return environment({ MOKV_ENDPOINTS: this.nodes.map((node) => node.rpc_addr).join(), ...tls });
  }

  /** Runs a `mokv` command to completion and returns its standard output. */
  run(args, input = "", variables = {}) {
    return execFileSync(BINARY, args, { env: { ...this.environment, ...variables }, input, encoding: "utf8" });
  }

  /** Starts a long-running `mokv` command and returns the child process. */
  begin(args) {
    return spawn(BINARY, args, { env: this.environment, stdio: "ignore" });
  }

  /** Kills the current leader with SIGKILL and returns its name. */
  async killLeader() {
    const { name } = await until("a node leads", async () => {
      const { nodes } = await (await fetch(`${this.urls[0]}/v1/findings`)).json();
      return nodes.find((node) => node.state === "leader");
    });
    process.kill(this.nodes.find((node) => node.name === name).pid, "SIGKILL");
    return name;
  }

  /** Suspends all nodes except the initial leader, and returns a function that resumes them. */
  pauseFollowers() {
    const signal = (name) =>
      this.nodes.filter((node) => !node.is_leader).forEach((node) => process.kill(node.pid, name));
    signal("SIGSTOP");
    return () => signal("SIGCONT");
  }

  async stop() {
    this.child.kill("SIGINT");
    await this.exited;
    rmSync(this.directory, { recursive: true, force: true });
  }
}

/** A minimal client for the HTTP key-value API, used to read and write data outside the browser. */
export class Store {
  constructor(url) {
    this.url = url;
  }

  async request(method, key, body, query = "") {
    const response = await fetch(`${this.url}/v1/kv?key=${encodeURIComponent(key)}${query}`, { method, body });
    if (!response.ok && response.status !== 404) throw new Error(`${method} ${key}: ${await response.text()}`);
    return response;
  }

  put(key, value, query) {
    return this.request("PUT", key, value, query);
  }

  delete(key) {
    return this.request("DELETE", key);
  }

  async get(key) {
    const response = await this.request("GET", key);
    return response.ok ? response.text() : null;
  }

  /** Sets all `keys` to `value`, using batched transactions. */
  async putAll(keys, value) {
    const headers = { "content-type": "application/json" };
    const batches = Array.from({ length: Math.ceil(keys.length / BATCH) }, (_, at) =>
      keys.slice(BATCH * at, BATCH * (at + 1)),
    );
    const write = async () => {
      for (let batch = batches.pop(); batch; batch = batches.pop()) {
        const body = JSON.stringify({ then: batch.map((key) => ({ set: { key, value } })) });
        const response = await fetch(`${this.url}/v1/txn`, { method: "POST", headers, body });
        if (!response.ok) throw new Error(await response.text());
      }
    };
    await Promise.all(Array.from({ length: 8 }, write));
  }
}
