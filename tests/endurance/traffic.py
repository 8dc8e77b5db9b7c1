"""Runs the clients of the endurance test, and checks what they saw."""

import collections
import contextlib
import json
import random
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

from apis import APIS, FAILURES, Client, ErrorResponse, NativeHttp
from deployment import KEYS_MAX, LEDGER, LIMITED, LOCKS, USER, Deployment
from harness import Process, Workspace, wait_for
from ledger import PADDING, Ledger
from machines import RECOVERY_TIMEOUT_SECONDS

# Pause between the steps of a client.
PAUSE_SECONDS = 0.03
# A client moves to a random node after this many steps, and after an error.
STEPS_PER_CONNECTION = 200
# The load of the Rust client. It fills the history and causes snapshots within minutes.
BENCH = ("--check", "--clients=16", "--rate=600", "--value-size=2000")


class Traffic:
    """Runs a writer for each API, and the Rust client with a load, a watch and a lock, during a `with` block."""

    def __init__(self, deployment: Deployment, work: Workspace) -> None:
        self.deployment, self.work = deployment, work
        self.ledgers = {api: Ledger(api) for api in APIS}
        # Counts the writes to the limited prefix, by whether they were accepted or refused.
        self.limited: collections.Counter[str] = collections.Counter()
        self.is_over = threading.Event()
        self.pool = ThreadPoolExecutor(len(APIS) + 1)

    def __enter__(self) -> Self:
        self.watch = self.start("watch", f"--prefix={LEDGER}", "--revision=1", "-ojson")
        # `finish` ends these two commands long before their time is up.
        self.bench = self.start("bench", *BENCH, "--duration=7d", "-ojson")
        self.lock = self.start("lock", "--ttl=30s", f"{LOCKS}held", "sleep", "7d")
        self.work.callback(self.lock.stop)
        self.threads = [self.pool.submit(self.repeat, api, ledger.step) for api, ledger in self.ledgers.items()]
        self.threads.append(self.pool.submit(self.repeat, "http", self.fill_limited_prefix))
        return self

    def __exit__(self, *_: object) -> None:
        self.is_over.set()
        self.pool.shutdown()

    def start(self, name: str, *arguments: str) -> Process:
        """Starts a `mokv` command as the clients' user."""
        return self.work.start(name, self.deployment.command(name, *arguments, certificate=USER))

    def repeat(self, api: str, step: Callable[[Any], None]) -> None:
        """Calls `step` with a client of the API until the run is over."""
        while not self.is_over.wait(PAUSE_SECONDS):
            server = random.choice(self.deployment.servers)
            with contextlib.suppress(*FAILURES), contextlib.closing(APIS[api](self.deployment, server)) as client:
                for _ in range(STEPS_PER_CONNECTION):
                    step(client)
                    if self.is_over.wait(PAUSE_SECONDS):
                        return
                check_permissions(api, client)

    def fill_limited_prefix(self, client: NativeHttp) -> None:
        """Writes a key that expires, and checks the prefix's limit. Keys are written faster than they expire."""
        try:
            client.call("PUT", f"/v1/kv/{LIMITED}{uuid.uuid4()}?ttl=3s", "x")
            self.limited["accepted"] += 1
        except ErrorResponse as error:
            if "PREFIX_FULL" not in str(error):
                raise
            self.limited["refused"] += 1
        keys = len(json.loads(client.call("GET", f"/v1/kv?prefix={LIMITED}"))["items"])
        assert keys <= KEYS_MAX, f"{LIMITED} has {keys} keys, but its limit is {KEYS_MAX}"

    def writes(self) -> dict[str, int]:
        """Returns each writer's number of acknowledged writes. Fails if a client has found a fault or has exited."""
        for thread in self.threads:
            if thread.done():
                thread.result()
        for process in (self.watch, self.bench, self.lock):
            process.assert_running()
        counts = {api: len(ledger.acknowledged) for api, ledger in self.ledgers.items()}
        return counts | {"expiring": self.limited["accepted"]}

    def wait_for_progress(self) -> None:
        """Waits until every writer has had another write acknowledged."""
        for name, count in self.writes().items():

            def has_written(name: str = name, count: int = count) -> bool:
                return self.writes()[name] > count

            wait_for(f"a write of the {name} client", has_written, RECOVERY_TIMEOUT_SECONDS)

    def finish(self) -> None:
        """Stops the clients, and checks their results."""
        self.__exit__()
        print("acknowledged writes:", ", ".join(f"{name} {count:,}" for name, count in self.writes().items()))
        assert self.limited["refused"], f"{LIMITED} never reached its limit"
        self.lock.stop()
        print(f"the lock was held throughout, and the full prefix refused {self.limited['refused']:,} writes")
        self.check_bench()
        self.check_watch()

    def check_bench(self) -> None:
        """Checks that no call of the Rust client failed, and that its counters are exact."""
        code, output = self.bench.stop(), self.bench.log.read_text()
        assert code == 0, f"mokv bench exited with code {code}:\n{output}"
        report = next(json.loads(line) for line in output.splitlines() if line.startswith("{"))
        assert report["checked"] and not report["failed"], output
        calls = (report["reads_per_second"] + report["writes_per_second"]) * report["seconds"]
        print(f"Rust client: about {calls:,.0f} calls, none failed or wrong")

    def check_watch(self) -> None:
        """Checks that the watch saw every acknowledged write once, and the revisions in order."""
        last = f"{LEDGER}last"
        self.deployment.run("set", last, "last")
        wait_for("the watch to catch up", lambda: last in self.watch.log.read_text(), RECOVERY_TIMEOUT_SECONDS)
        self.watch.stop()
        events = [json.loads(line) for line in self.watch.log.read_text().splitlines() if line.startswith("{")]
        revisions = [event["revision"] for event in events]
        assert revisions == sorted(revisions), "the watch saw revisions out of order"
        seen = {event["value"].rstrip(PADDING) for event in events}
        assert len(seen) == len(events), f"the watch saw {len(events) - len(seen)} writes twice"
        missed = [value for ledger in self.ledgers.values() for value in ledger.acknowledged if value not in seen]
        assert not missed, f"the watch missed {len(missed)} writes, such as {missed[0]}"
        print(f"the watch saw {len(events):,} writes, each once and in order")


def check_permissions(api: str, client: Client) -> None:
    """Fails if the client can write a key that its user has no permission for."""
    with contextlib.suppress(*FAILURES):
        client.set("forbidden", "x")
        raise AssertionError(f"the {api} client wrote a key without permission")
