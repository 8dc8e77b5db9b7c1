"""Tests keys, leases, locks and watches with the etcd3gw client, which uses etcd's JSON API over HTTP/1.1.

usage: gateway.py PORT
"""

import sys
import threading

import etcd3gw


def main() -> None:
    client = etcd3gw.client(host="127.0.0.1", port=int(sys.argv[1]), timeout=10)
    assert client.put("gateway/a", "1")
    assert client.get("gateway/a") == [b"1"]
    assert client.create("gateway/b", "2") and not client.create("gateway/b", "3")
    assert client.replace("gateway/b", "2", "4")

    events, cancel = client.watch_prefix("gateway/")
    writer = threading.Timer(0.5, lambda: client.put("gateway/c", "5"))
    writer.start()
    event = next(events)
    assert event["kv"]["key"] == b"gateway/c" and event["kv"]["value"] == b"5", event
    cancel()

    lease = client.lease(ttl=60)
    client.put("gateway/leased", "1", lease=lease)
    assert lease.refresh() == 60 and lease.keys() == [b"gateway/leased"]
    lease.revoke()
    assert client.get("gateway/leased") == []

    with client.lock("gateway-job", ttl=10) as lock:
        assert lock.is_acquired()
        assert not client.lock("gateway-job", ttl=10).acquire()
    client.delete_prefix("gateway/")
    print("Python's etcd3gw: keys, leases, locks and watches over JSON")


main()
