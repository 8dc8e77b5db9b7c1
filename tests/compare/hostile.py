#!/usr/bin/env python3
"""Sends expensive requests to three nodes, and measures what a well-behaved client notices.

Prints the table of docs/fault-benchmarks.md. etcd gets the same requests if it is on the PATH. A node that exceeds its memory
cap is killed and started again, as in a container.
"""

import argparse
import contextlib
import dataclasses
import functools
import http.client
import json
import multiprocessing
import multiprocessing.synchronize
import os
import re
import resource
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from loads import CONNECTIONS, LOADS, MIB, Address, Load, add_megabytes, fill
from network import Host
from page import publish, table
from stores import Server, Store, encoded, start_etcd, start_mokv

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from harness import Timeout, wait_for

BUDGET_MIB = 256
# mökv's budget is 90% of its limit. etcd has no budget, so its cap only protects the machine.
MOKV_CAP_MIB = BUDGET_MIB * 10 // 9
ETCD_CAP_MIB = 2048
# With the data of `fill`, this takes 96% of the budget's memory quota.
NEARLY_FULL_MB = 39
LOCK_TTL = 3
PATIENCE = 10
RECOVERY_SECONDS = 60


@dataclasses.dataclass
class Result:
    """What happened during one load."""

    seconds: list[float] = dataclasses.field(default_factory=list)
    failed_calls: int = 0
    lost_locks: int = 0
    elections: int = 0
    kills: int = 0
    peak_mib: float = 0
    is_down: bool = False
    is_idle: bool = False

    def cells(self) -> list[str]:
        """Formats the result for the table."""
        seconds = sorted(self.seconds) or [PATIENCE]
        counts = {"elections": self.elections, "lost locks": self.lost_locks}
        counts |= {"failed calls": self.failed_calls, "kills": self.kills}
        harms = [f"{name}: {count}" for name, count in counts.items() if count]
        harms += [f"no status after {RECOVERY_SECONDS} s"] if self.is_down else []
        harm = ", ".join(harms) or "none"
        p99, slowest = seconds[len(seconds) * 99 // 100], seconds[-1]
        return [f"{p99 * 1000:,.0f}", f"{slowest * 1000:,.0f}", f"{self.peak_mib:,.0f}", harm]


Results = dict[str, Result]


class Neighbour:
    """The well-behaved client. It writes, reads and watches through one node, and holds a lock."""

    def __init__(self, server: Server, result: Result) -> None:
        self.server, self.result = server, result
        self.name = f"neighbour/{time.monotonic_ns()}"
        self.is_over = threading.Event()
        self.has_lock = threading.Event()
        self.threads = [threading.Thread(target=self.repeat, args=[job]) for job in (self.use_key, self.hold_lock)]
        for thread in self.threads:
            thread.start()
        self.has_lock.wait(PATIENCE)

    def stop(self) -> None:
        """Waits for the calls in flight."""
        self.is_over.set()
        for thread in self.threads:
            thread.join()

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        """Opens a connection."""
        return contextlib.closing(http.client.HTTPConnection(self.server.address, timeout=PATIENCE))

    def repeat(self, job: Callable[[http.client.HTTPConnection], None]) -> None:
        """Runs a job, and again after each failure."""
        while not self.is_over.is_set():
            try:
                with self.connect() as connection:
                    job(connection)
            except (OSError, ValueError, http.client.HTTPException):
                self.result.failed_calls += 1
                time.sleep(0.2)

    def timed(self, step: Callable[[], bytes]) -> Any:
        """Records how long a step takes, and returns its JSON result."""
        began = time.monotonic()
        try:
            answer = json.loads(step())
        finally:
            self.result.seconds.append(time.monotonic() - began)
        if "error" in answer:
            raise ValueError(answer)
        return answer

    def call(self, connection: http.client.HTTPConnection, path: str, request: dict[str, Any]) -> Any:
        """Calls etcd's JSON API."""

        def step() -> bytes:
            connection.request("POST", f"/v3/{path}", json.dumps(request).encode())
            return connection.getresponse().read()

        return self.timed(step)

    def use_key(self, connection: http.client.HTTPConnection) -> None:
        """Writes a key, waits for its event, and reads it back."""
        key = encoded(self.name)
        with self.connect() as watch:
            watch.request("POST", "/v3/watch", json.dumps({"create_request": {"key": key}}).encode())
            events = watch.getresponse()
            self.timed(events.readline)
            while not self.is_over.wait(0.005):
                self.call(connection, "kv/put", {"key": key, "value": encoded("1")})
                self.timed(events.readline)
                self.call(connection, "kv/range", {"key": key})

    def hold_lock(self, connection: http.client.HTTPConnection) -> None:
        """Takes a lock and keeps its lease alive. A failed call gives the lock up, and counts as such."""
        lease = self.call(connection, "lease/grant", {"TTL": LOCK_TTL})["ID"]
        self.call(connection, "lock/lock", {"name": encoded(f"{self.name}/{lease}"), "lease": lease})
        self.has_lock.set()
        is_last = False
        while not is_last:
            is_last = self.is_over.wait(LOCK_TTL / 3)
            if "TTL" not in self.call(connection, "lease/keepalive", {"ID": lease})["result"]:
                self.result.lost_locks += 1
                return


def attack(load: Load | None, addresses: list[Address], go: multiprocessing.synchronize.Event) -> None:
    """Runs a load on all connections, spread over the nodes, from `go` until this process is killed."""
    if not load or not go.wait():
        return
    # The load generator stands for other machines, so it must not take the processor from the nodes.
    os.nice(19)

    def run(address: Address) -> None:
        while True:
            try:
                load.run(address)
            except (OSError, http.client.HTTPException):
                time.sleep(0.05)

    for number in range(CONNECTIONS):
        threading.Thread(target=run, args=[addresses[number % len(addresses)]]).start()


def leader_status(store: Store, field: str) -> int:
    """Waits for a leader and returns a number from its status."""
    return wait_for("a status", lambda: int(store.leader(RECOVERY_SECONDS).call("maintenance/status", {})[field]))


def measure(store: Store, load: Load | None, seconds: float, cap_mib: int) -> Result:
    """Runs one load, or none, beside the well-behaved client. That client uses a follower, which is the longer path."""
    result, first_term = Result(), leader_status(store, "raftTerm")
    for server in store.servers:
        Path(f"/proc/{server.process.pid}/clear_refs").write_text("5")
    addresses = [(server.host.address, server.port) for server in (store.leader(), *store.followers())]
    # Fork before the well-behaved client starts its threads.
    context = multiprocessing.get_context("fork")
    go = context.Event()
    attacker = context.Process(target=attack, args=[load, addresses, go])
    attacker.start()
    neighbour = Neighbour(store.followers()[0], result)
    try:
        go.set()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(0.02)
            for server in store.servers:
                peak_mib = server.peak_megabytes() * 1e6 / MIB
                result.peak_mib = max(result.peak_mib, peak_mib)
                if peak_mib > cap_mib:
                    server.kill()
                    server.start()
                    result.kills += 1
    finally:
        attacker.kill()
        attacker.join()
        neighbour.stop()
    try:
        result.elections = leader_status(store, "raftTerm") - first_term
        result.is_idle = is_idle(store)
    except Timeout:
        result.is_down = True
    return result


def run_all(
    start: Callable[[Path], Store], loads: list[Load], seconds: float, cap_mib: int, extra_mb: int
) -> tuple[str, Results]:
    """Runs the loads that a store has an API for. Returns the store's name and the results."""
    results: Results = {}
    waiting: list[Load | None] = [None, *loads]
    while True:
        with tempfile.TemporaryDirectory() as work, contextlib.closing(start(Path(work))) as store:
            leader = store.leader()
            wait_for("a write", functools.partial(leader.call, "kv/put", {"key": encoded("x")}))
            fill((leader.host.address, leader.port))
            add_megabytes((leader.host.address, leader.port), extra_mb)
            is_idle(store)
            while waiting:
                load = waiting.pop(0)
                if load and load.is_native and "mokv" not in store.apis:
                    continue
                name = load.name if load else "nothing"
                results[name] = measure(store, load, seconds, cap_mib)
                print(store.name, name, *results[name].cells(), sep="\t", file=sys.stderr)
                # If a node is still busy, use a new cluster, so that the next load is not blamed. A restart would not
                # do, because it replays the load from the log.
                if (load and load.leaves_data) or not results[name].is_idle:
                    break
        if not waiting:
            return store.name, results


def is_idle(store: Store) -> bool:
    """Waits a few seconds for the nodes to finish their work."""
    for _ in range(30):
        before = store.cpu_seconds(), leader_status(store, "raftIndex")
        time.sleep(0.3)
        if store.cpu_seconds() - before[0] < 0.1 and leader_status(store, "raftIndex") == before[1]:
            return True
    return False


def main() -> None:
    """Runs the loads. Exits with 1 if mökv had an election, lost a lock, failed a call or exceeded its budget."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mokv", type=Path)
    parser.add_argument("--seconds", type=float, default=5, help="how long each load lasts")
    parser.add_argument("--only", default="", help="a regular expression for the names of the loads")
    parser.add_argument("--no-etcd", action="store_true")
    parser.add_argument("--nearly-full", action="store_true", help="fill the store to 96%% of mökv's memory quota")
    parser.add_argument("--write", type=Path, help="the page whose table is replaced")
    arguments = parser.parse_args()
    loads, hosts = [load for load in LOADS if re.search(arguments.only, load.name)], [Host()] * 3
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    os.environ["MOKV_MEMORY_BUDGET"] = f"{BUDGET_MIB}MiB"
    binary, seconds = arguments.mokv.resolve(), arguments.seconds
    start = functools.partial(start_mokv, binary, "mökv", hosts=hosts, has_redis=True)
    extra_mb = NEARLY_FULL_MB if arguments.nearly_full else 0
    runs = [run_all(start, loads, seconds, MOKV_CAP_MIB, extra_mb)]
    if shutil.which("etcd") and not arguments.no_etcd:
        runs.append(run_all(lambda work: start_etcd(work, hosts), loads, seconds, ETCD_CAP_MIB, extra_mb))
    results, ours = dict(runs), runs[0][1]
    head = [heading for name in results for heading in (f"{name}: p99, ms", "slowest, ms", "peak, MiB", "harm")]
    rows = [
        [name, *(cell for of in results.values() for cell in (of[name].cells() if name in of else [""] * 4))]
        for name in ours
    ]
    publish(table([f"{CONNECTIONS} connections send", *head], rows), arguments.write, "hostile")
    sys.exit(any(one.cells()[-1] != "none" or one.peak_mib > BUDGET_MIB for one in ours.values()))


if __name__ == "__main__":
    main()
