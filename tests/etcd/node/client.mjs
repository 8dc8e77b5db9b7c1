// Tests transactions, leases, locks and watches with the etcd3 client for Node.js.
//
// usage: node client.mjs ENDPOINTS
import assert from 'node:assert/strict';
import { Etcd3 } from 'etcd3';

const client = new Etcd3({ hosts: process.argv[2].split(',') });
await client.put('node/a').value('1');
assert.equal(await client.get('node/a').string(), '1');

const watcher = await client.watch().prefix('node/').create();
const watched = new Promise((resolve) => watcher.on('put', resolve));
await client.if('node/a', 'Value', '==', '1').then(client.put('node/b').value('2')).commit();
assert.equal((await watched).value.toString(), '2');
await watcher.cancel();

const lease = client.lease(10);
await lease.put('node/leased').value('1');
await lease.revoke();
assert.equal(await client.get('node/leased').string(), null);

const held = client.lock('node-job');
await held.acquire();
await assert.rejects(client.lock('node-job').acquire());
await held.release();
await client.delete().prefix('node/');
client.close();
console.log("JavaScript's etcd3: transactions, leases, locks and watches");
