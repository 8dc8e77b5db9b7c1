"""Tests the programs in examples/ with a frozen leader, a compacted history, and a cluster that stops responding.

usage: examples.py PATH-TO-MOKV [PATH-TO-GO-EXAMPLE PATH-TO-ETCD-EXAMPLE]
"""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from harness import Command, Process, Workspace, wait_for

PYTHON_EXAMPLE = Path(__file__).parents[3] / "examples/python/lock_and_watch.py"
# The TTL of the examples' leases.
LEASE_TTL_SECONDS = 15
# Time limit for leaving a frozen node. The examples need about 3 s. The rest is for a busy machine.
LEAVE_SECONDS_MAX = 10
# The TTL of the etcd example's lease.
ETCD_LEASE_TTL_SECONDS = 30


@contextlib.contextmanager
def frozen(*pids: int) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def printed(program: Process, *words: str) -> list[str]:
    """Returns the program's lines that begin with one of the words."""
    program.assert_running()
    return [line for line in program.log.read_text().splitlines() if line.startswith(words)]


def expect(programs: list[Process], lines: list[str], seconds: float = 60) -> None:
    """Waits until each program's watch has printed as many lines as expected, and compares them."""

    def watched() -> list[list[str]] | None:
        found = [printed(program, "listed", "put", "delete") for program in programs]
        return found if all(len(each) >= len(lines) for each in found) else None

    for program, found in zip(programs, wait_for(f"the line {lines[-1]!r}", watched, seconds), strict=True):
        assert found == lines, f"{program.log.stem} printed {found} instead of {lines}"


class Test:
    def __init__(self, work: Workspace, binary: str, examples: dict[str, Command]) -> None:
        self.work, self.binary, self.examples = work, binary, examples
        self.nodes = work.start_cluster(binary, "examples")["nodes"]
        self.leader = next(node for node in self.nodes if node["is_leader"])
        self.followers = [node for node in self.nodes if node is not self.leader]

    def run(self, *arguments: str) -> str:
        """Runs a command on the original followers, and returns its output."""
        endpoints = ",".join(node["rpc_addr"] for node in self.followers)
        command = [self.binary, *arguments, f"--endpoints={endpoints}", "--timeout=30s"]
        return subprocess.check_output(command, text=True)

    def mokv(self, *arguments: str) -> dict:
        return json.loads(self.run(*arguments, "-ojson"))

    def wait_for_leader(self) -> None:
        """Waits for a linearizable read. A write that is sent to a failed leader would have an unknown outcome."""
        self.run("list", "--prefix=timer")

    def put(self, key: str) -> str:
        """Sets the key, and returns the line that a watch should print."""
        return f"put {key} at revision {self.mokv('set', key, 'value')['revision']}"

    def start(self, role: str, first: dict, prefix: str) -> list[Process]:
        """Starts each example with `first` as its first endpoint. Each language has its own lock."""
        endpoints = ",".join(node["rpc_addr"] for node in sorted(self.nodes, key=lambda node: node is not first))
        return [
            self.work.start(f"{language} {role}", [*command, endpoints, f"locks/{language}", prefix])
            for language, command in self.examples.items()
        ]

    def freeze_the_leader(self) -> list[Process]:
        """Returns the programs that hold the locks."""
        holders, lines = self.start("holder", self.leader, "jobs/"), ["listed"]
        expect(holders, lines)
        wait_for("the locks", lambda: all(printed(holder, "locked") for holder in holders), 60)
        lines.append(self.put("jobs/before"))
        lines.append(f"delete jobs/before at revision {self.mokv('delete', 'jobs/before')['revision']}")
        expect(holders, lines)

        with frozen(self.leader["pid"]):
            began = time.monotonic()
            self.wait_for_leader()
            # This key outlives every lease that was last renewed before the freeze.
            self.mokv("set", "timer", "value", f"--ttl={LEASE_TTL_SECONDS}s")
            lines.append(self.put("jobs/first"))
            print(f"Examples: the cluster accepted writes {time.monotonic() - began:.1f} s after its leader froze")
            expect(holders, lines, round(began + LEAVE_SECONDS_MAX - time.monotonic(), 1))
            for holder in holders:
                seconds = holder.log.stat().st_mtime - time.time() + time.monotonic() - began
                print(f"Examples, {holder.log.stem}: the watch had left the frozen leader after {seconds:.1f} s")

            # A program must also get past a node that is frozen when it connects.
            rivals = self.start("rival", self.leader, "other/")
            expect(rivals, ["listed"], LEAVE_SECONDS_MAX)
            numbers = itertools.count()

            def write_until_the_timer_expires() -> bool:
                lines.append(self.put(f"jobs/{next(numbers)}"))
                return not self.run("list", "--prefix=timer")

            wait_for("the timer to expire", write_until_the_timer_expires, 60, interval=0.25)

        lines.append(self.put("jobs/after"))
        expect(holders, lines)
        for language, holder, rival in zip(self.examples, holders, rivals, strict=True):
            token = self.mokv("get", f"locks/{language}")["create_revision"]
            assert printed(holder, "locked") == [f"locked with fencing token {token}"], f"{language} lost its lock"
            assert not printed(rival, "locked"), f"two {language} programs got the lock"
            rival.kill()
            print(f"Examples, {language}: kept its lock, and saw {len(lines) - 1} changes once and in order")
        return holders

    def compact(self) -> None:
        """Compacts changes that the watches miss while they are suspended and disconnected."""
        self.put("config/deleted")
        watchers, lines = self.start("watcher", self.leader, "config/"), ["listed config/deleted"]
        expect(watchers, lines)
        with frozen(*(watcher.process.pid for watcher in watchers)):
            os.kill(self.leader["pid"], signal.SIGKILL)
            self.wait_for_leader()
            self.mokv("delete", "config/deleted")
            self.put("config/added")
            self.put("config/added")
            self.run("history", "config/added", "--purge", "--yes")
        lines.append("listed config/added")
        expect(watchers, lines)
        expect(watchers, [*lines, self.put("config/later")])
        print("Examples: the watches list again after compaction")

    def freeze_the_majority(self, holders: list[Process]) -> None:
        for holder in holders:
            holder.assert_running()
        with frozen(*(node["pid"] for node in self.followers)):
            wait_for("the holders to exit", lambda: all(h.process.poll() for h in holders), LEASE_TTL_SECONDS)
        for holder in holders:
            assert "cannot hold the lock: no node responded in time" in holder.log.read_text()
        print("Examples: the holders stop when they cannot renew their leases")


def check_etcd_example(test: Test, example: str) -> None:
    """Freezes the node that has the example's streams, and then compacts changes that the example misses."""
    first, second = test.leader, test.followers[0]
    lines = ["listed"]
    # etcd's client spreads its streams over all nodes that respond, so let it reach only one at first.
    with frozen(second["pid"]):
        holder = test.work.start("etcd", [example, f"{first['rpc_addr']},{second['rpc_addr']}", "lock", "jobs/"])
        expect([holder], lines)
        key = wait_for("the lock", lambda: printed(holder, "locked"), 60)[0].split()[1]
        lines.append(test.put("jobs/a"))
        expect([holder], lines)

    with frozen(first["pid"]):
        test.wait_for_leader()
        lines.append(test.put("jobs/b"))
        expect([holder], lines, ETCD_LEASE_TTL_SECONDS)
        # Leaving the node took over 10 s, so only a renewal on the second node can bring the lease this near its TTL.
        lease, renewed_ms = str(test.mokv("get", key)["lease_id"]), (ETCD_LEASE_TTL_SECONDS - 2) * 1000
        wait_for("a renewal", lambda: test.mokv("lease", "ttl", lease)["remaining_ms"] > renewed_ms, 60)

    with frozen(holder.process.pid):
        os.kill(second["pid"], signal.SIGKILL)
        test.wait_for_leader()
        test.put("jobs/c")
        test.put("jobs/c")
        test.run("history", "jobs/c", "--purge", "--yes")
    expect([holder], [*lines, "listed jobs/a jobs/b jobs/c"])
    print("Examples, etcd's client: left a frozen node, kept its lock, and listed again after compaction")


def main() -> None:
    binary, *go = sys.argv[1:]
    examples: dict[str, Command] = {"Python": [sys.executable, PYTHON_EXAMPLE]}
    if go:
        examples["Go"] = go[:1]
    with Workspace() as work:
        test = Test(work, binary, examples)
        holders = test.freeze_the_leader()
        test.compact()
        test.freeze_the_majority(holders)
    if go:
        with Workspace() as work:
            check_etcd_example(Test(work, binary, {}), go[1])


main()
