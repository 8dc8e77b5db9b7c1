// Counts through node-redis in Sentinel mode, and prints each acknowledged count until it is killed. With `pings`, it
// uses the options from docs/redis.md, with which it also leaves a frozen Sentinel.
//
// usage: node node-redis.mjs [pings] SENTINEL,... MASTER-NAME USER PASSWORD
import { setTimeout } from "node:timers/promises";
import { createSentinel } from "redis";

const [addresses, name, username, password] = process.argv.slice(-4);
const sentinelRootNodes = addresses.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});
const sentinelClientOptions =
  process.argv[2] === "pings" ? { pingInterval: 1000, socket: { socketTimeout: 3000 } } : {};
const kv = createSentinel({
  name,
  sentinelRootNodes,
  sentinelClientOptions,
  nodeClientOptions: { username, password },
});
kv.on("error", (error) => console.log(`error: ${error}`));
await kv.connect();
for (;;) {
  console.log(await kv.incr("node-redis").then(String, (error) => `error: ${error.message}`));
  await setTimeout(10);
}
