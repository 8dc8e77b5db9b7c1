"""Writes and reads through every node at a fixed rate, to find out when each node serves."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Self

from machines import Machine
from stores import encoded

# Each node gets one write and one read per interval, even if earlier calls are pending.
INTERVAL_SECONDS = 0.1
KEY = encoded("probe")

WRITE, READ = "write", "read"


class Probes:
    """Probes the machines during a `with` block, through etcd's JSON API."""

    def __init__(self, machines: list[Machine], timeout_seconds: float) -> None:
        self.timeout_seconds = timeout_seconds
        # The times at which calls succeeded.
        self.successes: dict[tuple[Machine, str], list[float]] = {
            (machine, kind): [] for kind in (WRITE, READ) for machine in machines
        }
        # The key's highest revision that any call has returned. A read that starts later must not return a lower one.
        self.revision = 0
        self.stale_reads = 0
        self.lock = threading.Lock()
        self.is_over = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_over.set()
        self.thread.join()

    def run(self) -> None:
        """Starts the calls, spread evenly over each interval."""
        most_pending = len(self.successes) * round(self.timeout_seconds / INTERVAL_SECONDS + 1)
        due = time.monotonic()
        with ThreadPoolExecutor(most_pending) as pool:
            for machine, kind in itertools.cycle(self.successes):
                due = max(due + INTERVAL_SECONDS / len(self.successes), time.monotonic())
                if self.is_over.wait(due - time.monotonic()):
                    return
                pool.submit(self.probe, machine, kind)

    def probe(self, machine: Machine, kind: str) -> None:
        """Makes one call, and records it if it succeeds."""
        floor = self.revision
        path, request = ("kv/put", {"key": KEY, "value": KEY}) if kind == WRITE else ("kv/range", {"key": KEY})
        answer = machine.call(path, request, self.timeout_seconds)
        if not answer:
            return
        if kind == WRITE:
            revision = int(answer["header"]["revision"])
        else:
            revision = int(answer["kvs"][0]["mod_revision"]) if "kvs" in answer else 0
        with self.lock:
            self.successes[machine, kind].append(time.monotonic())
            self.stale_reads += kind == READ and revision < floor
            self.revision = max(self.revision, revision)

    def gaps(self, machine: Machine, kind: str, began: float, ended: float) -> list[float]:
        """Returns the periods without a successful call between two times, in order."""
        times = [began, *(at for at in self.successes[machine, kind] if began < at < ended), ended]
        return [later - earlier for earlier, later in itertools.pairwise(times)]
