// Counts through ioredis in Sentinel mode, and prints each acknowledged count until it is killed.
//
// usage: node sentinel.mjs SENTINEL,... MASTER-NAME USER PASSWORD
import { setTimeout } from "node:timers/promises";
import Redis from "ioredis";

const [addresses, name, username, password] = process.argv.slice(2);
const sentinels = addresses.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});
const kv = new Redis({ sentinels, name, username, password });
kv.on("error", (error) => console.log(`error: ${error.message}`));
for (;;) {
  console.log(await kv.incr("ioredis").then(String, (error) => `error: ${error.message}`));
  await setTimeout(10);
}
