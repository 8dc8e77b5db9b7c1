// Runs a three-node cluster whose disks and links can fail. It needs Linux and a C compiler, but not root.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { environment, freePorts } from "./cluster.mjs";
import { until } from "./until.mjs";

const HOST = "127.0.0.1";

const SLOW_DISK = fileURLToPath(new URL("../compare/slow_disk.c", import.meta.url));

/** The sync delay that makes a disk hang. */
export const HANG = -1;

/** One node. The other nodes connect to it through a proxy, and the tests connect directly. */
class Machine {
  /** The machines that this one cannot reach. */
  cutFrom = new Set();

  constructor(directory, base, index, machines) {
    const advertised = base + 10 * index;
    this.name = `node-${index + 1}`;
    this.port = advertised + 60;
    this.url = `http://${HOST}:${this.port}`;
    this.delayFile = join(directory, `${this.name}.delay`);
    writeFileSync(this.delayFile, Int32Array.of(0));
    this.proxy = createServer({ noDelay: true }, (socket) => this.forward(socket, machines)).listen(advertised, HOST);
    const args = [
      `--node-name=${this.name}`,
      `--data-dir=${join(directory, this.name)}`,
      `--bind-addr=${HOST}:${advertised + 1}`,
      `--rpc-port=${advertised}`,
      `--rpc-listen=${HOST}:${this.port}`,
      `--retry-join=${HOST}:${base + 1}`,
      "--metrics-listen=none",
      "--bootstrap-expect=3",
    ];
    const env = environment({ LD_PRELOAD: join(directory, "slow_disk.so"), SLOW_DISK_FILE: this.delayFile });
    this.child = spawn(process.env.BINARY, ["serve", ...args], { env, stdio: "ignore" });
    this.exited = once(this.child, "exit");
  }

  delaySyncs(delay_ms) {
    writeFileSync(this.delayFile, Int32Array.of(delay_ms), { flag: "r+" });
  }

  /** Passes a connection on to the node. Drops the data while the caller is cut off from this machine. */
  forward(socket, machines) {
    const inode = peerInode(socket);
    const caller = machines.find((machine) => machine.hasSocket(inode));
    const node = connect({ host: HOST, port: this.port, noDelay: true });
    const pass = (from, to) => {
      from.on("data", (data) => caller?.cutFrom.has(this) || to.write(data));
      from.on("error", () => to.destroy());
      from.on("close", () => to.destroy());
    };
    pass(socket, node);
    pass(node, socket);
  }

  hasSocket(inode) {
    const folder = `/proc/${this.child.pid}/fd`;
    const isMeant = (file) => file?.isSocket() && file.ino === inode;
    return readdirSync(folder).some((name) => isMeant(statSync(join(folder, name), { throwIfNoEntry: false })));
  }
}

/** Returns the inode of the socket at the other end of a local connection. */
function peerInode({ remotePort, localPort }) {
  const portOf = (address) => Number.parseInt(address?.split(":")[1], 16);
  const lines = readFileSync("/proc/net/tcp", "utf8").split("\n");
  const rows = lines.map((line) => line.trim().split(/ +/));
  return Number(rows.find(([, from, to]) => portOf(from) === remotePort && portOf(to) === localPort)?.[9]);
}

/** Starts a cluster that ends with the test `t`. Returns its machines, with the leader first. */
export async function startMachines(t) {
  const directory = mkdtempSync(join(tmpdir(), "mokv-console-"));
  const machines = [];
  t.after(async () => {
    for (const { proxy, child } of machines) {
      proxy.close();
      child.kill("SIGKILL");
    }
    await Promise.all(machines.map((machine) => machine.exited));
    rmSync(directory, { recursive: true, force: true });
  });
  execFileSync("cc", ["-shared", "-fPIC", "-o", join(directory, "slow_disk.so"), SLOW_DISK]);
  const base = await freePorts();
  for (const index of [0, 1, 2]) machines.push(new Machine(directory, base, index, machines));
  const leader = await until("the cluster is up", async () => {
    const answer = await fetch(`${machines[0].url}/v1/findings`).catch(() => null);
    const { tolerates, nodes } = answer?.ok ? await answer.json() : {};
    return tolerates === 1 && nodes.find((node) => node.state === "leader")?.name;
  });
  return machines.toSorted((one, other) => Number(other.name === leader) - Number(one.name === leader));
}
