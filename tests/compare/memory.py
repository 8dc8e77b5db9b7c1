#!/usr/bin/env python3
"""Checks that nodes stay within `memory-budget` under the loads that need far more memory than the data takes.

Each load gets a new cluster. Exits with 1 if a node exceeds the budget, or if a write is rejected.
"""

import argparse
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import resp
from network import Host
from page import publish, table
from stores import Server, Store, start_mokv, wait_for

# The allocator rounds a record with such a value up by a fifth, which is the most that it ever does.
WASTEFUL_VALUE_BYTES = 1000
# The share of the budget that the loads fill with values. It is just below the memory quota.
FULL_SHARE = 0.33
REQUEST_BYTES = 100_000


class Trial:
    """A cluster with a budget, and a writer at its leader."""

    def __init__(self, binary: Path, store: Store, budget_bytes: int) -> None:
        self.binary, self.budget_bytes = binary, budget_bytes
        self.leader, self.followers = store.leader(), store.followers()
        self.redis = resp.Connection(self.leader.redis_address)

    def write(self, keys: list[str], value_bytes: int) -> None:
        """Gives all keys a new value."""
        value, count = os.urandom(value_bytes), REQUEST_BYTES // value_bytes
        for first in range(0, len(keys), count):
            words: list[resp.Word] = [word for key in keys[first : first + count] for word in (key, value)]
            if (reply := self.redis("MSET", *words)) != "OK":
                raise SystemExit(f"a write was rejected: {reply}")

    def fill(self) -> list[str]:
        """Nearly fills the store, and returns its keys."""
        keys = [f"doc/{number}" for number in range(int(FULL_SHARE * self.budget_bytes) // WASTEFUL_VALUE_BYTES)]
        self.write(keys, WASTEFUL_VALUE_BYTES)
        return keys


def growing_values(trial: Trial) -> None:
    """Rewrites the keys 15% longer in each round. After a round, 5% of the keys are never written again."""
    keys, value_bytes = [f"doc/{number}" for number in range(trial.budget_bytes // 12_000)], 1000
    choices = random.Random(1)
    for _ in range(11):
        trial.write(keys, value_bytes)
        keys, value_bytes = [key for key in keys if choices.random() > 0.05], value_bytes * 115 // 100


def snapshot_for_follower(trial: Trial) -> None:
    """Suspends a follower with a full store until it needs a snapshot in which every value is new."""
    keys, follower = trial.fill(), trial.followers[0]
    follower.call("kv/range", {"key": "AA=="})
    follower.process.send_signal(signal.SIGSTOP)
    for _ in range(4):
        trial.write(keys, WASTEFUL_VALUE_BYTES)
    follower.process.send_signal(signal.SIGCONT)
    wait_for("the follower to catch up", lambda: follower.call("kv/range", {"key": "AA=="}))
    assert "receiving a snapshot" in follower.log.read_text(), "the follower has caught up from the log"


def slow_readers(trial: Trial) -> None:
    """Rewrites a full store three times. Before each time, a snapshot download, an export and a watch stop reading."""
    keys = trial.fill()
    with contextlib.ExitStack() as readers:
        for _ in range(3):
            for command in ("snapshot save -", "export", "watch --prefix doc/"):
                words = [str(trial.binary), *command.split(), "--endpoints", trial.leader.address]
                reader = readers.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE))
                readers.callback(reader.kill)
            trial.write(keys, WASTEFUL_VALUE_BYTES)


LOADS: dict[str, Callable[[Trial], None]] = {
    "values grow, and some keys keep old ones": growing_values,
    "a follower with a full store installs a snapshot": snapshot_for_follower,
    "a full store changes while readers stall": slow_readers,
}


@contextlib.contextmanager
def highest(measure: Callable[[], float]) -> Iterator[list[float]]:
    """Calls `measure` every 5 ms in the background. The yielded list holds the highest result so far."""
    result, stop = [0.0], threading.Event()

    def repeat() -> None:
        while not stop.wait(0.005):
            result[0] = max(result[0], measure())

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield result
    finally:
        stop.set()
        thread.join()


def used_mebibytes(servers: list[Server]) -> float:
    """Returns the largest resident memory among the servers, without their code."""
    return max(server.megabytes("RssAnon") for server in servers) * 1e6 / (1 << 20)


def milliseconds(action: Callable[[], object]) -> float:
    """Returns how long `action` takes."""
    began = time.monotonic()
    action()
    return (time.monotonic() - began) * 1000


def write_and_sync(file: int) -> None:
    """Makes one byte durable."""
    os.pwrite(file, b"x", 0)
    os.fdatasync(file)


def run(load: Callable[[Trial], None], binary: Path, budget_mebibytes: int) -> list[float]:
    """Returns the peak memory of a node in MiB, the slowest small call in ms, and the disk's slowest sync in ms."""
    with contextlib.ExitStack() as cleanup:
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        flags = [f"--memory-budget={budget_mebibytes}MiB"]
        store = start_mokv(binary, "mökv", work, [Host()] * 3, flags, has_redis=True)
        cleanup.callback(store.close)
        trial = Trial(binary, store, budget_mebibytes << 20)
        probe = resp.Connection(trial.leader.redis_address)
        wait_for("the first write", lambda: probe("SET", "probe", "x") == "OK")

        file = cleanup.enter_context(tempfile.TemporaryFile(dir=work)).fileno()
        measures: list[Callable[[], float]] = [
            lambda: used_mebibytes(store.servers),
            lambda: milliseconds(lambda: probe(*random.choice([("GET", "probe"), ("SET", "probe", "x")]))),
            lambda: milliseconds(lambda: write_and_sync(file)),
        ]
        results = [cleanup.enter_context(highest(measure)) for measure in measures]
        load(trial)
        return [result[0] for result in results]


def main() -> None:
    """Runs the loads and prints their table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mokv", type=Path, help="the mokv binary")
    parser.add_argument("--budget", type=int, default=230, help="in MiB (230, as under a limit of 256 MiB)")
    parser.add_argument("--only", default="", help="regular expression that selects loads")
    parser.add_argument("--write", type=Path, help="page whose table is replaced: docs/fault-benchmarks.md")
    options = parser.parse_args()
    loads = {name: load for name, load in LOADS.items() if re.search(options.only, name)}
    results = {name: run(load, options.mokv.resolve(), options.budget) for name, load in loads.items()}
    rows = [[name, *(f"{figure:.0f}" for figure in figures)] for name, figures in results.items()]
    head = [f"with a budget of {options.budget} MiB", "peak MiB", "slowest call, ms", "the disk's slowest sync, ms"]
    publish(table(head, rows), options.write, "memory")
    if any(peak > options.budget for peak, *_ in results.values()):
        sys.exit("a node has exceeded its budget")


if __name__ == "__main__":
    main()
