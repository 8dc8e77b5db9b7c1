#!/usr/bin/env python3
"""Records what concurrent clients see while gray faults come and go, and lets `mokv-check` judge the history.

One cluster goes through the scenarios in random order. Clients write and read through every node, and a watch records
every commit, so that the checker also finds writes that were lost or applied twice. Exits with 1 if the history is
illegal, a node exits, or the cluster does not recover after a fault. Needs root.
"""

import argparse
import base64
import contextlib
import http.client
import itertools
import json
import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Self

import scenarios
from machines import (
    CALL_ERRORS,
    RECOVERY_TIMEOUT_SECONDS,
    Cluster,
    Machine,
    command_line,
    node_flags,
    program,
    start_cluster,
)
from recorder import LEGAL, UNDECIDED, Recorder
from scenarios import LARGE_VALUE_BYTES, SCENARIOS
from stores import encoded, wait_for

PREFIX = "history/"
# The first key after all keys with the prefix.
PREFIX_END = "history0"
KEYS = [f"{PREFIX}{number}" for number in range(8)]
# The share of writes in the calls of each client of a node. Clients that only read keep reading from a deposed
# leader while its writes hang.
WRITE_SHARES = (0, 0, 0.5, 0.9)
# The share of values that do not fit into one packet.
LARGE_SHARE = 0.02
# Mean pause between the calls of one client.
PAUSE_SECONDS = 0.02
CALL_TIMEOUT_SECONDS = 3
# A watch moves to the next node after this long without an event.
WATCH_TIMEOUT_SECONDS = 1
# Time without a fault between two faults.
CALM_SECONDS = 1


def connect(machine: Machine, timeout: float) -> contextlib.closing[http.client.HTTPConnection]:
    """Returns a connection that opens at its first request, and again after it was closed."""
    return contextlib.closing(http.client.HTTPConnection(machine.server.address, timeout=timeout))


def outcome(op: dict[str, Any], response: http.client.HTTPResponse, body: bytes) -> dict[str, Any]:
    """Converts a response of the HTTP API for `mokv-check`."""
    answer: dict[str, Any] = {"answer": op["op"]}
    if response.status != http.HTTPStatus.OK:
        problem = json.loads(body)
        if op["op"] != "get" or problem.get("reason") != "NOT_FOUND":
            return {"outcome": "failed" if problem.get("effect") == "none" else "unknown", "reason": body.decode()}
        answer |= {"revision": int(problem["revision"]), "pair": None}
    elif op["op"] == "set":
        answer |= {field: json.loads(body)[field] for field in ("revision", "create_revision", "version")}
    else:
        fields = ("create_revision", "mod_revision", "version")
        pair = {field: int(response.headers[f"mokv-{field.replace('_', '-')}"]) for field in fields}
        answer["revision"] = int(response.headers["mokv-revision"])
        answer["pair"] = {"key": op["key"], "value": body.decode(), **pair}
    return {"outcome": "ok", "answer": answer}


def read_of(key: str) -> dict[str, Any]:
    """Returns a linearizable read. Reads from a lease must meet the same standard, because no clock stops here."""
    return {"op": "get", "key": key, "read": {"consistency": "linearizable", "min_revision": 0}}


class Clients:
    """Runs the clients and the watch during a `with` block, and records their history."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines, self.recorder, self.values = machines, Recorder(), itertools.count()
        self.lease_reads = 0
        self.watched_revision = 0
        self.calls_are_over, self.watch_is_over = threading.Event(), threading.Event()
        self.pool = ThreadPoolExecutor(len(machines) * len(WRITE_SHARES) + 1)
        self.callers: list[Future[None]] = []

    def __enter__(self) -> Self:
        self.explain_first_revision()
        self.watcher = self.pool.submit(self.watch)
        for client, (machine, share) in enumerate(itertools.product(self.machines, WRITE_SHARES), 1):
            self.callers.append(self.pool.submit(self.run, client, machine, share))
        return self

    def __exit__(self, *_: object) -> None:
        self.calls_are_over.set()
        self.watch_is_over.set()
        self.pool.shutdown()
        self.watcher.result()

    def explain_first_revision(self) -> None:
        """Records a made-up write of an unused key for revision 1.

        Once etcd's API is in use, an empty store is at revision 1, but the checker expects a write for each revision.
        """
        with self.recorder.call(0, {"op": "set", "key": "unused", "value": "start"}) as call:
            self.record_commit(0, {"key": encoded("unused"), "value": encoded("start"), "mod_revision": "1"})
            answer = {"answer": "set", "revision": 1, "create_revision": 1, "version": 1}
            call.result = {"outcome": "ok", "answer": answer}

    def run(self, client: int, machine: Machine, write_share: float) -> None:
        """Makes random calls through one node."""
        with connect(machine, CALL_TIMEOUT_SECONDS) as connection:
            while not self.calls_are_over.wait(random.uniform(0, 2 * PAUSE_SECONDS)):
                op = read_of(random.choice(KEYS))
                if random.random() < write_share:
                    size = LARGE_VALUE_BYTES if random.random() < LARGE_SHARE else 0
                    op = {"op": "set", "key": op["key"], "value": str(next(self.values)).ljust(size, ".")}
                self.call(connection, client, op)

    def call(self, connection: http.client.HTTPConnection, client: int, op: dict[str, Any]) -> Any:
        """Makes a call and records it. Returns the answer, or `None` if the call failed."""
        try:
            # Connect first, so that a request that was never sent is not recorded as a write of unknown outcome.
            if not connection.sock:
                connection.connect()
            with self.recorder.call(client, op) as call:
                connection.request("PUT" if op["op"] == "set" else "GET", f"/v1/kv/{op['key']}", op.get("value"))
                response = connection.getresponse()
                call.result = outcome(op, response, response.read())
        except CALL_ERRORS:
            connection.close()
            return None
        self.lease_reads += response.headers["mokv-consistency"] == "lease"
        return call.result.get("answer")

    def watch(self) -> None:
        """Records every commit, from one node after the other."""
        for node, machine in itertools.cycle(enumerate(self.machines)):
            if self.watch_is_over.wait(PAUSE_SECONDS):
                return
            keys = {"key": encoded(PREFIX), "range_end": encoded(PREFIX_END)}
            request = {"create_request": {**keys, "start_revision": self.watched_revision + 1}}
            with contextlib.suppress(*CALL_ERRORS), connect(machine, WATCH_TIMEOUT_SECONDS) as connection:
                connection.request("POST", "/v3/watch", json.dumps(request).encode())
                for line in connection.getresponse():
                    for event in json.loads(line).get("result", {}).get("events", []):
                        self.record_commit(node, event["kv"])

    def record_commit(self, node: int, pair: dict[str, str]) -> None:
        """Records the write of one key, given in etcd's format."""
        key, value = (base64.b64decode(pair[field]).decode() for field in ("key", "value"))
        revision, change = int(pair["mod_revision"]), {"change": "put", "key": key, "value": value}
        self.recorder.events.append({"event": "commit", "node": node, "revision": revision, "changes": [change]})
        self.watched_revision = revision

    def finish(self) -> None:
        """Stops the clients, reads every key on every node, and waits until the watch has seen all that was read."""
        self.calls_are_over.set()
        for caller in self.callers:
            caller.result()
        revision = max(self.read(machine, key) for machine in self.machines for key in KEYS)
        wait(f"the watch to reach revision {revision}", lambda: self.watched_revision >= revision)

    def read(self, machine: Machine, key: str) -> int:
        """Repeats a read until it succeeds, and returns its revision."""
        with connect(machine, CALL_TIMEOUT_SECONDS) as connection:
            return wait(f"{machine.name} to serve a read", lambda: self.call(connection, 0, read_of(key)))["revision"]


def wait(what: str, check: Callable[[], Any]) -> Any:
    """Waits for something that a cluster without faults does quickly."""
    return wait_for(what, check, RECOVERY_TIMEOUT_SECONDS)


def disturb(cluster: Cluster, options: argparse.Namespace) -> None:
    """Injects the faults in turn. With --old, upgrades the nodes during faults, at equal distances."""
    chosen = options.scenarios or [scenario for scenario in SCENARIOS if scenario.nodes <= options.nodes]
    order = random.Random(options.seed)
    turns = [scenario for _ in range(options.rounds) for scenario in order.sample(chosen, len(chosen))]
    outdated = order.sample(cluster.machines, options.nodes) if options.old else []
    upgrade_turns = {machine: len(turns) * step // (options.nodes + 1) for step, machine in enumerate(outdated, 1)}
    for turn, scenario in enumerate(turns):
        machines = cluster.leader_first()
        time.sleep(CALM_SECONDS)
        print(f"{turn + 1}/{len(turns)} {scenario.name}, led by {machines[0].name}", file=sys.stderr)
        with scenario.injected(machines):
            time.sleep(options.seconds / 2)
            for machine in outdated:
                if upgrade_turns[machine] == turn:
                    print(f"upgrading {machine.name}", file=sys.stderr)
                    machine.upgrade(options.old, options.mokv)
            time.sleep(options.seconds / 2)
        cluster.repair()
    cluster.leader_first()


def main() -> None:
    """Records one history and checks it."""
    parser = command_line(__doc__)
    scenarios.add_argument(parser)
    parser.add_argument("--checker", type=program, help="path of mokv-check (beside the binary)")
    parser.add_argument("--old", type=program, help="start with this binary, and upgrade each node during a fault")
    parser.add_argument("--seconds", type=float, default=5, help="how long each fault lasts (5)")
    parser.add_argument("--rounds", type=int, default=1, help="how often each scenario runs (1)")
    parser.add_argument("--nodes", type=int, choices=[3, 5], default=3, help="five-star needs 5 nodes (3)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="chooses the order of the faults")
    options = parser.parse_intermixed_args()
    checker = options.checker or options.mokv.with_name("mokv-check")
    if not checker.is_file():
        parser.error(f"{checker} does not exist: run `cargo build -p mokv-check`, and pass its path with --checker")
    print(f"seed {options.seed}", file=sys.stderr)
    with start_cluster(options.old or options.mokv, node_flags(options), options.logs, options.nodes) as cluster:
        clients = Clients(cluster.machines)
        if options.logs:
            cluster.work.callback(lambda: (options.logs / "history.json").write_text(clients.recorder.text()))
        with clients:
            disturb(cluster, options)
            clients.finish()
    print(f"{clients.lease_reads} reads were served from a lease", flush=True)
    # If the search by values is undecided, the history has still passed the exact check by revisions.
    if clients.recorder.check(checker) not in (LEGAL, UNDECIDED):
        raise SystemExit("mokv-check rejected the history. Pass --logs to keep the history and the logs")
    if options.read_lease and not clients.lease_reads:
        raise SystemExit("no read was served from a lease, so the run did not test read leases")


if __name__ == "__main__":
    main()
