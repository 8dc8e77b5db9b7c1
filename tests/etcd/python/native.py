"""Tests transactions, leases, locks and watch callbacks with the etcd3 client for Python.

usage: native.py PORT
"""

import sys
import threading
import time

import etcd3


def main() -> None:
    client = etcd3.client(host="127.0.0.1", port=int(sys.argv[1]), timeout=10)
    client.put("python/a", "1")
    value, meta = client.get("python/a")
    assert (value, meta.version) == (b"1", 1), (value, meta)

    seen: list[bytes] = []
    arrived = threading.Event()

    def note(answer: etcd3.watch.WatchResponse) -> None:
        seen.extend(event.value for event in answer.events)
        if len(seen) == 3:
            arrived.set()

    watch = client.add_watch_prefix_callback("python/", note)
    client.put("python/b", "2")
    succeeded, answers = client.transaction(
        compare=[client.transactions.value("python/a") == "1", client.transactions.version("python/none") == 0],
        success=[client.transactions.put("python/c", "3"), client.transactions.get("python/b")],
        failure=[],
    )
    assert succeeded and answers[1][0][0] == b"2", answers
    client.delete("python/a")
    assert arrived.wait(10), seen
    assert seen == [b"2", b"3", b""], seen
    client.cancel_watch(watch)

    lease = client.lease(2)
    client.put("python/leased", "1", lease)
    lease.refresh()
    assert [key.key for _, key in client.get_prefix("python/leased")] == [b"python/leased"]
    deadline = time.monotonic() + 20
    while client.get("python/leased")[0] is not None:
        assert time.monotonic() < deadline, "the key outlives its lease"
        time.sleep(0.1)

    with client.lock("python-job", ttl=10) as lock:
        assert lock.is_acquired()
        assert not client.lock("python-job", ttl=10).acquire(timeout=1), "two hold the lock"
    assert client.lock("python-job", ttl=10).acquire(timeout=5)
    assert len(list(client.members)) == 3
    client.delete_prefix("python/")
    print("Python's etcd3: transactions, leases, locks and watches")


main()
