#!/usr/bin/env python3
"""Compares mökv, etcd and Redis with one load generator, `mokv bench`, and prints the tables of docs/performance.md.

All stores run on this machine. They take turns in each round, and the tables show the medians of the rounds.
`etcd` and `redis-server` are taken from the PATH. A store that is not installed is left out.
"""

import argparse
import contextlib
import dataclasses
import re
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import network
from page import publish, table
from stores import PORT, Store, report_of, start_bench, start_etcd, start_mokv, start_redis


@dataclasses.dataclass(frozen=True)
class Workload:
    """One row of the tables."""

    name: str
    callers: int
    arguments: str
    via_follower: bool = False
    rust_client: bool = False


@dataclasses.dataclass
class Result:
    """The result of one run of `mokv bench`."""

    per_second: float
    cpu_us: float
    p99_ms: float


WORKLOADS = [
    *(Workload("Put", callers, "set") for callers in (1, 64, 256)),
    *(Workload("Range", callers, "get --keys 10") for callers in (1, 64, 256)),
    *(Workload("Put, follower", callers, "set", via_follower=True) for callers in (1, 64)),
    *(Workload("Range, follower", callers, "get --keys 10", via_follower=True) for callers in (1, 64)),
    Workload("half Put, half Range", 64, "mixed"),
    Workload("Txn of a Range and a Put", 64, "txn --keys 10"),
    Workload("Put at a fixed rate", 256, "set --rate 2000"),
    Workload("events, 100 watchers", 1, "watch --watchers 100"),
    Workload("events, 1,000 watchers", 1, "watch --watchers 1000"),
    Workload("Rust client: Set", 256, "set", rust_client=True),
    Workload("Rust client: Get", 256, "get --keys 10", rust_client=True),
    *(Workload("Rust client: Set, follower", n, "set", via_follower=True, rust_client=True) for n in (1, 64)),
    Workload("Put of 64 KiB", 16, "set --keys 10 --value-size 65536"),
]


def measure(store: Store, workload: Workload, turn: int, options: argparse.Namespace) -> Result | None:
    """Runs a workload once. Returns None if it does not apply to the store."""
    api = "mokv" if workload.rust_client else store.apis[0]
    servers = store.followers() if workload.via_follower else [store.leader()]
    if api not in store.apis or not servers:
        return None
    address = servers[turn % len(servers)].address
    endpoint = f"mokv://{address}?routing=single" if workload.rust_client else address
    load = f"--api {api} --duration {options.seconds}s --clients {workload.callers} --workload {workload.arguments}"
    cpu_before = store.cpu_seconds()
    report = report_of(start_bench(options.mokv, endpoint, load))
    cpu = store.cpu_seconds() - cpu_before
    calls = sum(report[f"{kind}_per_second"] for kind in ("reads", "writes", "transactions"))
    per_second = report["events_per_second"] or calls
    return Result(per_second, cpu * 1e6 / max(1, per_second * report["seconds"]), report["p99_us"] / 1000)


def row(stores: list[Store], workload: Workload, options: argparse.Namespace) -> list[str]:
    """Measures a workload on all stores, and returns its row of the table."""
    runs: dict[Store, list[Result]] = {store: [] for store in stores}
    for turn in range(options.rounds):
        # Rotate the order, so that no store always runs first.
        first = turn % len(stores)
        for store in stores[first:] + stores[:first]:
            if result := measure(store, workload, turn, options):
                runs[store].append(result)
    cells, speeds = [workload.name, str(workload.callers)], []
    for results in runs.values():
        if results:
            median = Result(*map(statistics.median, zip(*map(dataclasses.astuple, results), strict=True)))
            cells += [f"{median.per_second:,.0f}", f"{median.cpu_us:.1f}", f"{median.p99_ms:.1f}"]
            speeds.append(median.per_second)
        else:
            cells += [""] * 3
            speeds.append(0)
    cells += [f"{speeds[0] / speed:.2f}" if speed else "" for speed in speeds[1:]]
    print(*cells, sep="\t", file=sys.stderr)
    return cells


def start_stores(options: argparse.Namespace, work: Path, hosts: list[network.Host]) -> Iterator[Store]:
    """Starts the stores one after the other."""
    yield start_mokv(options.mokv, "mökv", PORT, work, hosts)
    for number, binary in enumerate(options.beside):
        yield start_mokv(binary, binary.name, PORT + 300 + 100 * number, work, hosts)
    if shutil.which("etcd"):
        yield start_etcd(PORT + 100, work, hosts)
    else:
        print("etcd is not on the PATH, so it is left out", file=sys.stderr)
    if not shutil.which("redis-server"):
        print("redis-server is not on the PATH, so it is left out", file=sys.stderr)
    elif not options.delay and options.nodes == 3:
        yield start_redis(PORT + 200, work)


def compare(stores: list[Store], options: argparse.Namespace) -> str:
    """Runs the selected workloads and returns the results as Markdown."""
    rows, memory = [], ""
    for workload in WORKLOADS:
        if re.search(options.only, f"{workload.name}/{workload.callers}"):
            rows.append(row(stores, workload, options))
            if workload.name == "Put":
                peaks = (f"{s.name} {max(server.peak_megabytes() for server in s.servers):.0f} MB" for s in stores)
                memory = f"\n\nPeak memory of one server after the Put rows: {', '.join(peaks)}."
    head = ["", "callers", *(cell for store in stores for cell in (f"{store.name} /s", "CPU µs", "p99 ms"))]
    return table(head + [f"mökv / {store.name.split()[0]}" for store in stores[1:]], rows) + memory


def main() -> None:
    """Parses the command line and runs the comparison."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to measure, which also generates the load")
    parser.add_argument("--beside", type=Path, action="append", default=[], help="another mökv binary to compare with")
    parser.add_argument("--nodes", type=int, default=3, help="nodes per cluster (3)")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each workload on each store (5)")
    parser.add_argument("--seconds", type=int, default=2, help="length of a run (2)")
    parser.add_argument("--delay", type=float, default=0, help="round-trip time between nodes in ms; needs root")
    parser.add_argument("--only", default="", help="regular expression that selects rows by NAME/CALLERS")
    parser.add_argument("--write", type=Path, help="page whose table is replaced: docs/performance.md")
    options = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        # /tmp is often in memory, where a sync costs nothing.
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        hosts = cleanup.enter_context(network.hosts(options.nodes, options.delay))
        stores = [cleanup.enter_context(contextlib.closing(store)) for store in start_stores(options, work, hosts)]
        text = compare(stores, options)
    publish(text, options.write, f"{options.nodes} nodes, {options.delay:g} ms")


if __name__ == "__main__":
    main()
