#!/usr/bin/env python3
"""Compares mökv, etcd and Redis with one load generator, `mokv bench`, and prints the tables of docs/benchmarks.md.

All stores run on this machine. They take turns in each round, and the tables show the medians of the rounds.
`etcd` and `redis-server` are taken from the PATH. A store that is not installed is left out.
The binaries given with --beside appear in the printed table, but never in the page.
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
import redis_port
from page import publish, replace, table
from stores import Store, in_turns, report_of, start_bench, start_etcd, start_mokv, start_redis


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
    *(Workload("Put", callers, "set") for callers in (1, 2, 8, 64, 256)),
    *(Workload("Range", callers, "get --keys 10") for callers in (1, 2, 8, 64, 256)),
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


@dataclasses.dataclass
class Comparison:
    """The median results of all workloads. Stores are identified by name, and a workload may lack some stores."""

    results: dict[Workload, dict[str, Result]] = dataclasses.field(default_factory=dict)
    peak_megabytes: dict[str, float] = dataclasses.field(default_factory=dict)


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


def medians(stores: list[Store], workload: Workload, options: argparse.Namespace) -> dict[str, Result]:
    """Measures a workload on all stores that it applies to, and returns the median result of each."""
    runs: dict[Store, list[Result]] = {store: [] for store in stores}
    for turn, store in in_turns(stores, options.rounds):
        if result := measure(store, workload, turn, options):
            runs[store].append(result)
    return {
        store.name: Result(*map(statistics.median, zip(*map(dataclasses.astuple, results), strict=True)))
        for store, results in runs.items()
        if results
    }


def ratios(results: dict[str, Result], names: list[str]) -> list[str]:
    """Returns the speed of the first store, divided by that of each other store."""
    speeds = [results[name].per_second if name in results else 0 for name in names]
    return [f"{speeds[0] / speed:.2f}" if speed else "" for speed in speeds[1:]]


def ratio_titles(names: list[str]) -> list[str]:
    """Returns the column titles for `ratios`."""
    return [f"mökv / {name.split()[0]}" for name in names[1:]]


def row(workload: Workload, results: dict[str, Result], names: list[str]) -> list[str]:
    """Returns a workload's row of the full table."""
    cells = [workload.name, str(workload.callers)]
    for name in names:
        if result := results.get(name):
            cells += [f"{result.per_second:,.0f}", f"{result.cpu_us:.1f}", f"{result.p99_ms:.1f}"]
        else:
            cells += [""] * 3
    return cells + ratios(results, names)


def full_table(comparison: Comparison, names: list[str]) -> str:
    """Formats all results of the named stores as Markdown."""
    head = ["", "callers", *(cell for name in names for cell in (f"{name} /s", "CPU µs", "p99 ms"))]
    text = table(head + ratio_titles(names), [row(*item, names) for item in comparison.results.items()])
    if comparison.peak_megabytes:
        peaks = ", ".join(f"{name} {comparison.peak_megabytes[name]:.0f} MB" for name in names)
        text += f"\n\nPeak memory of one server after the Put rows: {peaks}."
    return text


def ratio_table(comparison: Comparison, names: list[str]) -> str:
    """Formats the results without absolute speeds, which cannot be compared with those of another run."""
    rows = []
    for workload, results in comparison.results.items():
        latencies = [f"{results[name].p99_ms:.1f}" if name in results else "" for name in names]
        rows.append([workload.name, str(workload.callers), *ratios(results, names), *latencies])
    return table(["", "callers", *ratio_titles(names), *(f"{name}: p99 ms" for name in names)], rows)


def is_headline(options: argparse.Namespace) -> bool:
    """Returns whether this is the main comparison. Lease reads promise less than etcd's, so they are never part of it."""
    return options.nodes == 3 and not options.delay and not options.read_lease


def start_stores(options: argparse.Namespace, work: Path, hosts: list[network.Host]) -> Iterator[Store]:
    """Starts the stores one after the other."""
    leases = [f"--read-lease={options.read_lease}", "--read-lease-reads=all"] if options.read_lease else []
    yield start_mokv(options.mokv, "mökv", work, hosts, leases, has_redis=True)
    for number, binary in enumerate(options.beside):
        yield start_mokv(binary, binary.name, work, hosts)
    if options.nodes > 3:
        yield start_mokv(options.mokv, "three-node mökv", work, hosts[:3], leases)
    if shutil.which("etcd"):
        yield start_etcd(work, hosts)
    else:
        print("etcd is not on the PATH, so it is left out", file=sys.stderr)
    if not shutil.which("redis-server"):
        print("redis-server is not on the PATH, so it is left out", file=sys.stderr)
    elif is_headline(options):
        yield start_redis(work)


def compare(stores: list[Store], options: argparse.Namespace) -> Comparison:
    """Runs the selected workloads, and prints each row to standard error as it is measured."""
    comparison = Comparison()
    for workload in WORKLOADS:
        if re.search(options.only, f"{workload.name}/{workload.callers}"):
            results = comparison.results[workload] = medians(stores, workload, options)
            print(*row(workload, results, [store.name for store in stores]), sep="\t", file=sys.stderr)
            if workload.name == "Put":
                for store in stores:
                    comparison.peak_megabytes[store.name] = max(server.peak_megabytes() for server in store.servers)
    return comparison


def report(comparison: Comparison, names: list[str], options: argparse.Namespace) -> None:
    """Prints the results of all stores. With --write, also updates the page, without the --beside binaries."""
    print(full_table(comparison, names))
    if options.write:
        # `start_stores` puts the --beside binaries right after mökv.
        names = [names[0], *names[1 + len(options.beside) :]]
        section = f"{options.nodes} nodes, {options.delay:g} ms{', read lease' if options.read_lease else ''}"
        if is_headline(options):
            replace(full_table(comparison, names), options.write, section)
        else:
            replace(ratio_table(comparison, names), options.write, section)


def main() -> None:
    """Parses the command line and runs the comparison."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to measure, which also generates the load")
    parser.add_argument("--beside", type=Path, action="append", default=[], help="another mökv binary; printed only")
    parser.add_argument("--nodes", type=int, default=3, help="nodes per cluster (3)")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each workload on each store (5)")
    parser.add_argument("--seconds", type=int, default=2, help="length of a run (2)")
    parser.add_argument("--delay", type=float, default=0, help="round-trip time between nodes in ms; needs root")
    parser.add_argument("--read-lease", help="let mökv's leader serve all reads from a lease of this length: 20ms")
    parser.add_argument(
        "--only", default="", help="regular expression that selects rows: NAME/CALLERS, or 'Redis port'"
    )
    parser.add_argument("--write", type=Path, help="page whose tables are replaced: docs/benchmarks.md")
    options = parser.parse_args()
    if len({binary.name for binary in options.beside}) < len(options.beside):
        parser.error("the --beside binaries need different file names, which become their column titles")
    with contextlib.ExitStack() as cleanup:
        # /tmp is often in memory, where a sync costs nothing.
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        hosts = cleanup.enter_context(network.hosts(options.nodes, options.delay))
        stores = [cleanup.enter_context(contextlib.closing(store)) for store in start_stores(options, work, hosts)]
        comparison = compare(stores, options)
        has_redis = stores[-1].apis == ["redis"]
        of_port = redis_port.compare(stores[0], stores[-1], options.rounds, options.only) if has_redis else None
    if comparison.results:
        report(comparison, [store.name for store in stores], options)
    if of_port:
        publish(of_port, options.write, "Redis port")


if __name__ == "__main__":
    main()
