#!/usr/bin/env python3
"""Measures a large mökv cluster beside a small one: throughput, stalls, memory and restart time.

With 10 million pairs, this needs about 16 GB of memory and 40 GB of disk space.
"""

import argparse
import base64
import contextlib
import functools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from network import Host
from page import publish, table
from stores import Server, Store, report_of, start_bench, start_mokv, wait_for

CALLERS = 100
ROUNDS = 60
SMALL = 500_000
STALL_MS = 25
TXN_PUTS = 125
VALUE = "x" * 256


def load(binary: Path, leader: Server, pairs: int, prefix: str = "mokv-bench", ttl_ms: int = 0) -> None:
    """Imports pairs. By default, they have the keys that `mokv bench` uses."""
    fields = f'"value":"{VALUE}"' + (f',"ttl_ms":{ttl_ms}' if ttl_ms else "")
    command = [str(binary), "import", "--in-flight=256", "--endpoints", leader.address, "-"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as importer:
        assert importer.stdin
        for caller in range(CALLERS):
            keys = range(pairs // CALLERS)
            importer.stdin.writelines(f'{{"key":"{prefix}/{caller}/{key}",{fields}}}\n' for key in keys)
    if importer.returncode:
        raise SystemExit("the import failed")


def load_leased(leader: Server, pairs: int) -> str:
    """Writes pairs under `leased/`, all attached to one new lease. Returns the lease's ID."""
    lease: str = leader.call("lease/grant", {"TTL": "3600"})["ID"]
    value = base64.b64encode(VALUE.encode()).decode()

    def write(first: int) -> None:
        keys = (base64.b64encode(b"leased/%d" % key).decode() for key in range(first, min(first + TXN_PUTS, pairs)))
        puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key in keys]
        leader.call("kv/txn", {"success": puts})

    with ThreadPoolExecutor(4) as writers:
        list(writers.map(write, range(0, pairs, TXN_PUTS)))
    return lease


def throughput(binary: Path, leader: Server, pairs: int) -> float:
    """Returns the calls per second for an even mix of reads and writes on random keys."""
    arguments = f"--keep-keys --clients {CALLERS} --keys {pairs // CALLERS} --duration 1s"
    report = report_of(start_bench(binary, leader.address, arguments))
    return report["reads_per_second"] + report["writes_per_second"]


def is_writing_snapshot(server: Server) -> bool:
    """Returns whether the node has an unfinished snapshot file."""
    return any(server.directory.glob("snapshots/*.tmp"))


def wait_for_snapshots(servers: list[Server]) -> None:
    """Waits until none of the nodes is writing a snapshot."""
    wait_for("the snapshots to finish", lambda: not any(map(is_writing_snapshot, servers)))


def kill_with_longest_log(binary: Path, leader: Server, follower: Server, pairs: int) -> None:
    """Overwrites random keys, and kills `follower` when it starts a snapshot. Its log is then at its longest."""
    arguments = f"--keep-keys --workload set --clients {CALLERS} --keys {pairs // CALLERS} --duration 1h"
    writer = start_bench(binary, leader.address, arguments)
    try:
        # Let one snapshot finish first, so that the log holds only random writes.
        wait_for("a snapshot to start", lambda: is_writing_snapshot(follower))
        wait_for_snapshots([follower])
        wait_for("the next snapshot to start", lambda: is_writing_snapshot(follower))
        follower.kill()
    finally:
        writer.terminate()
    report_of(writer)


def slowest_sync(directory: Path, go_on: Callable[[], bool]) -> float:
    """Syncs a small file while `go_on()` is true. Returns the longest sync in ms, which shows stalls of the disk."""
    slowest = 0.0
    with tempfile.TemporaryFile(dir=directory) as file:
        while go_on():
            began = time.monotonic()
            os.pwrite(file.fileno(), b"x", 0)
            os.fdatasync(file.fileno())
            slowest = max(slowest, time.monotonic() - began)
            time.sleep(0.01)
    return slowest * 1000


def wait_for_quiet_disk(directory: Path, seconds: int) -> None:
    """Waits until the disk has had no stall for `seconds`. Gives up after 20 attempts.

    A virtual machine may stall its disk while it returns freed memory to its host. Without this wait, a measurement
    would include the stalls that an earlier step caused.
    """

    def is_quiet() -> bool:
        end = time.monotonic() + seconds
        return slowest_sync(directory, lambda: time.monotonic() < end) < STALL_MS

    for _ in range(20):
        if is_quiet():
            return


def stolen_seconds() -> float:
    """Returns how long the host of this virtual machine has withheld its cores so far, on average per core."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def most_stolen(probe: subprocess.Popen[str]) -> float:
    """Returns the largest share of CPU time that the host withheld in any one second, until `probe` ends."""
    most = 0.0
    while probe.poll() is None:
        began, stolen = time.monotonic(), stolen_seconds()
        time.sleep(1)
        most = max(most, (stolen_seconds() - stolen) / (time.monotonic() - began))
    return most


def latency_during(binary: Path, leader: Server, action: Callable[[], object]) -> str:
    """Sends 200 calls per second while `action` runs, plus one second on each side, and returns their latency."""
    work = leader.directory.parent
    wait_for_quiet_disk(work, seconds=3)
    probe = start_bench(binary, leader.address, "--api etcd --keep-keys --clients 20 --rate 200 --duration 1h")
    monitors = ThreadPoolExecutor()
    disk = monitors.submit(slowest_sync, work, lambda: probe.poll() is None)
    steal = monitors.submit(most_stolen, probe)
    try:
        time.sleep(1)
        action()
        time.sleep(1)
    finally:
        probe.terminate()
    report = report_of(probe)
    machine = f"disk: {disk.result():.0f} ms, steal: {steal.result():.0%}"
    return f"{report['p99_us'] / 1000:.0f} / {report['slowest_us'] / 1000:.0f} ms ({machine})"


def start_and_catch_up(server: Server) -> float:
    """Starts a killed node, and returns the seconds until it serves a linearizable read."""
    began = time.monotonic()
    server.start()
    wait_for("the node to catch up", lambda: server.is_listening() and server.call("kv/range", {"key": "YQ=="}))
    return time.monotonic() - began


def spread(values: list[float]) -> str:
    """Formats the median and the range of `values`."""
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def measure(binary: Path, small: Store, large: Store, pairs: int) -> Iterator[list[str]]:
    """Yields the rows of the table."""
    leader, follower = large.leader(), large.followers()[0]

    def stall(name: str, action: Callable[[], object]) -> list[str]:
        return [f"p99 / slowest call {name}", latency_during(binary, leader, action)]

    def delete(prefix: str) -> None:
        subprocess.check_output([binary, "delete", "--prefix", prefix, "--raw-prefix", "--endpoints", leader.address])

    def restart() -> float:
        follower.kill()
        wait_for_snapshots([server for server in large.servers if server is not follower])
        return start_and_catch_up(follower)

    def turn(store: Store, size: int) -> float:
        calls = throughput(binary, store.leader(), size)
        # A snapshot that is still being written would slow down the other cluster's turn.
        wait_for_snapshots(store.servers)
        return calls

    # Memory that an earlier program freed can stall the disk up to half a minute later.
    wait_for_quiet_disk(leader.directory.parent, seconds=30)
    # The follower misses the import, so that it needs a snapshot to catch up.
    throughput(binary, leader, CALLERS)
    follower.kill()
    yield stall("during the import and its snapshots", lambda: load(binary, leader, pairs))
    yield stall("while a follower catches up", lambda: start_and_catch_up(follower))
    yield ["peak memory of the leader", f"{leader.peak_megabytes():,.0f} MB"]

    load(binary, small.leader(), SMALL)
    added_bytes = (leader.peak_megabytes() - small.leader().peak_megabytes()) * 1e6 / (pairs - SMALL)
    key_bytes = statistics.mean(len(f"mokv-bench/50/{key}") for key in range(pairs // CALLERS))
    yield ["memory per additional pair, beyond key and value", f"{added_bytes - key_bytes - len(VALUE):.0f} B"]
    yield ["seconds from a restart to a linearizable read, after the import", spread([restart() for _ in range(3)])]

    rounds = [(turn(small, SMALL), turn(large, pairs)) for _ in range(ROUNDS)]
    few, many = map(statistics.median, zip(*rounds, strict=True))
    yield [f"mixed calls per second, {SMALL:,} pairs", f"{few:,.0f}"]
    yield [f"mixed calls per second, {pairs:,} pairs", f"{many:,.0f}"]
    lower, median, upper = statistics.quantiles(second / first for first, second in rounds)
    yield [f"ratio of the two in {ROUNDS} rounds: median (quartiles)", f"{median:.2f} ({lower:.2f} to {upper:.2f})"]
    small.close()

    kill_with_longest_log(binary, leader, follower, pairs)
    snapshots = set(follower.directory.glob("snapshots/*.snap"))
    seconds = [restart() for _ in range(3)]
    if set(follower.directory.glob("snapshots/*.snap")) - snapshots:
        raise SystemExit("the follower finished a snapshot between restarts: use more --pairs")
    yield ["seconds from a restart to a linearizable read, just before a snapshot", spread(seconds)]
    wait_for("the follower to retry its snapshot", lambda: is_writing_snapshot(follower))
    wait_for_snapshots(large.servers)

    # This prefix matches 11 callers: 1, and 10 to 19.
    yield stall(f"while {pairs // CALLERS * 11:,} keys are deleted", lambda: delete("mokv-bench/1"))
    load(binary, leader, pairs // 10, "expiring", ttl_ms=3_600_000)
    yield stall(f"while {pairs // 10:,} keys with TTLs are deleted", lambda: delete("expiring/"))
    load_leased(leader, pairs // 10)
    yield stall(f"while {pairs // 10:,} keys with a lease are deleted", lambda: delete("leased/"))
    lease = load_leased(leader, pairs // 10)
    revoke = functools.partial(leader.call, "lease/revoke", {"ID": lease})
    yield stall(f"while a lease with {pairs // 10:,} keys is revoked", revoke)


def main() -> None:
    """Parses the command line and runs the measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to measure")
    parser.add_argument("--pairs", type=int, default=10_000_000, help="size of the large cluster (10 million)")
    parser.add_argument("--write", type=Path, help="page whose table is replaced: docs/benchmarks.md")
    options = parser.parse_args()
    if options.pairs <= SMALL:
        parser.error(f"--pairs must be larger than {SMALL}")
    rows = []
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as work,
        contextlib.closing(start_mokv(options.mokv, "small", Path(work), [Host()] * 3)) as small,
        contextlib.closing(start_mokv(options.mokv, "large", Path(work), [Host()] * 3)) as large,
    ):
        for row in measure(options.mokv, small, large, options.pairs):
            print(*row, sep="\t", file=sys.stderr)
            rows.append(row)
    publish(table([f"{options.pairs:,} pairs", ""], rows), options.write, "growth")


if __name__ == "__main__":
    main()
