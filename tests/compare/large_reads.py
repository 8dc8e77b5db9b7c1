#!/usr/bin/env python3
"""Lets thousands of Redis clients repeat a large MGET on the leader, and then leave. Prints what other clients notice.

Exits with 1 if the first binary had an election, lost a lock or failed a call.
"""

import argparse
import contextlib
import multiprocessing
import multiprocessing.synchronize
import resource
import selectors
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path

from hostile import Neighbour, Result, leader_status
from network import Host
from page import table
from resp import Connection, encode
from stores import REDIS_OFFSET, Server, Store, start_mokv

KEYS = [f"key:{number}" for number in range(5000)]
VALUE = "0123456789"
# The commands of one pipeline, and the keys of each command.
PIPELINES = [(4, 1000), (3, len(KEYS))]


def flood(server: Server, connections: int, go: multiprocessing.synchronize.Event) -> None:
    """Opens the connections. From `go` on, each sends an MGET whenever it has read the previous reply."""
    request, selector = encode("MGET", *KEYS), selectors.DefaultSelector()
    reply_bytes = len(encode(*[VALUE] * len(KEYS)))
    sockets = [socket.create_connection((server.host.address, server.port + REDIS_OFFSET)) for _ in range(connections)]
    missing = dict.fromkeys(sockets, reply_bytes)
    go.wait()
    for one in sockets:
        one.sendall(request)
        selector.register(one, selectors.EVENT_READ)
    while True:
        for key, _ in selector.select():
            assert isinstance(key.fileobj, socket.socket)
            one, data = key.fileobj, key.fileobj.recv(reply_bytes)
            missing[one] -= len(data)
            if not data:
                selector.unregister(one)
            elif missing[one] <= 0 or data.startswith(b"-"):
                missing[one] = reply_bytes
                one.sendall(request)


def slowest_pipeline(server: Server, shape: tuple[int, int], end: float, seconds: dict[tuple[int, int], float]) -> None:
    """Repeats a pipeline until `end`, and records its longest time."""
    with contextlib.closing(Connection(server.redis_address, timeout=120)) as connection:
        while (began := time.monotonic()) < end:
            connection.pipeline([["MGET", *KEYS[: shape[1]]]] * shape[0])
            seconds[shape] = max(seconds.get(shape, 0), time.monotonic() - began)
            time.sleep(0.5)


def cpu_once_idle(server: Server) -> float:
    """Waits until a node is idle, and returns the processor time that it has used."""
    before = 0.0
    while (now := server.cpu_seconds()) - before > 0.05:
        before = now
        time.sleep(0.5)
    return now


def measure(store: Store, connections: int, seconds: float) -> list[str]:
    """Runs the load beside a lock holder and two pipelines, which all use the leader too. Returns the table's row."""
    leader, result, first_term = store.leader(), Result(), leader_status(store, "raftTerm")
    with contextlib.closing(Connection(leader.redis_address)) as connection:
        while connection("MSET", *(word for key in KEYS for word in (key, VALUE))) != "OK":
            time.sleep(0.1)
    context = multiprocessing.get_context("fork")
    go = context.Event()
    clients = context.Process(target=flood, args=[leader, connections, go])
    clients.start()
    neighbour = Neighbour(leader, result)
    slowest: dict[tuple[int, int], float] = {}
    try:
        go.set()
        end = time.monotonic() + seconds
        threads = [threading.Thread(target=slowest_pipeline, args=[leader, shape, end, slowest]) for shape in PIPELINES]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        clients.kill()
        clients.join()
        at_leaving = leader.cpu_seconds()
        neighbour.stop()
    after_leaving = cpu_once_idle(leader) - at_leaving
    result.elections = leader_status(store, "raftTerm") - first_term
    result.peak_mib = leader.peak_megabytes() * 1e6 / (1 << 20)
    pipelines = [f"{slowest[shape]:.1f}" if shape in slowest else "failed" for shape in PIPELINES]
    return [store.name, *pipelines, f"{after_leaving:.1f}", *result.cells()]


def main() -> None:
    """Measures each binary on a cluster of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mokv", type=Path, nargs="+")
    parser.add_argument("--connections", type=int, default=3000)
    parser.add_argument("--seconds", type=float, default=15, help="how long new pipelines are sent")
    arguments = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    rows = []
    for binary in arguments.mokv:
        with tempfile.TemporaryDirectory() as work:
            store = start_mokv(binary.resolve(), binary.name, Path(work), [Host()] * 3, has_redis=True)
            with contextlib.closing(store):
                rows.append(measure(store, arguments.connections, arguments.seconds))
    head = ["", *(f"{commands} MGETs of {keys:,}, s" for commands, keys in PIPELINES), "CPU after leaving, s"]
    print(table([*head, "small calls: p99, ms", "slowest, ms", "peak, MiB", "harm"], rows))
    sys.exit(rows[0][-1] != "none")


if __name__ == "__main__":
    main()
