#!/usr/bin/env python3
"""Checks that hard conditions cause no election if they affect all nodes equally, and that an idle node is cheap.

Each condition gets a new cluster of three nodes. Exits with 1 if the term changes, a read is stale, a node stops
serving, or an idle node uses 2% of a core or more. Needs root.
"""

import argparse
import contextlib
import dataclasses
import os
import sys
import time
from collections.abc import Callable

from machines import OWN_SESSION, Cluster, command_line, highest_term, node_flags, start_cluster
from page import table
from probes import READ, WRITE, Probes
from scenarios import loss, others, slow_all_disks

# The steady load, as arguments of `mokv bench`. There are enough clients to keep the rate while syncs are slow.
LOAD = ["--api=etcd", "--timeout=60s", "--rate=200", "--clients=256", "--keys=1", "--duration=24h"]
# Timeout of a probe. A node that serves no call for this long has stopped serving.
CALL_TIMEOUT_SECONDS = 10
IDLE_CPU_LIMIT_PERCENT = 2
# An idle cluster is measured for at most this long, because its CPU share is steady.
IDLE_SECONDS_MAX = 60
# Interval between checks of the term. They only serve to report when an election happened.
CHECK_INTERVAL_SECONDS = 5
BUSY_LOOPS_PER_CORE = 2


@dataclasses.dataclass(frozen=True)
class Condition:
    """Something that slows all nodes down."""

    description: str
    begin: Callable[[Cluster], None]
    round_trip_ms: float = 0
    is_idle: bool = False


def saturate_cores(cluster: Cluster) -> None:
    """Starts busy loops, each in a session of its own, so that each competes with a whole node."""
    for number in range(BUSY_LOOPS_PER_CORE * len(os.sched_getaffinity(0))):
        cluster.work.start(f"busy-{number}", [*OWN_SESSION, "sh", "-c", "while :; do :; done"])


def lose_packets(cluster: Cluster) -> None:
    """Drops 1% of the packets between the nodes, in each direction."""
    for machine in cluster.machines:
        machine.drop(others(cluster.machines, machine), loss(1))


CONDITIONS = {
    "busy-cores": Condition("all cores are saturated", saturate_cores),
    "slow-disks": Condition("all syncs take 700 ms", lambda cluster: slow_all_disks(cluster.machines)),
    "far-apart": Condition("a round trip takes 150 ms, and 1% of the packets are lost", lose_packets, 150),
    "idle": Condition("there are no clients", lambda _: None, is_idle=True),
}


def count_elections(cluster: Cluster, first_term: int, seconds: float) -> int:
    """Waits for `seconds`, reports each new term, and returns the number of new terms."""
    began, term = time.monotonic(), first_term
    while (left := began + seconds - time.monotonic()) > 0:
        time.sleep(min(left, CHECK_INTERVAL_SECONDS))
        for machine in cluster.machines:
            machine.server.assert_running()
        if (latest := highest_term(cluster.machines)) > term:
            term = latest
            print(f"term {term} after {time.monotonic() - began:.0f} s", file=sys.stderr)
    return term - first_term


def measure(name: str, options: argparse.Namespace) -> tuple[list[str], list[str]]:
    """Runs one condition. Returns the figures for the table, and the checks that failed."""
    condition, logs = CONDITIONS[name], options.logs and options.logs / name
    seconds = min(options.seconds, IDLE_SECONDS_MAX) if condition.is_idle else options.seconds
    with start_cluster(options.mokv, node_flags(options), logs, round_trip_ms=condition.round_trip_ms) as cluster:
        machines = cluster.leader_first()
        servers = [machine.server for machine in machines]
        first_term, probes, bench = highest_term(machines), Probes(machines, CALL_TIMEOUT_SECONDS), None
        if not condition.is_idle:
            endpoints = ",".join(server.address for server in servers)
            bench = cluster.work.start("bench", [options.mokv, "bench", f"--endpoints={endpoints}", *LOAD])
        with probes if bench else contextlib.nullcontext():
            condition.begin(cluster)
            began, cpu_before = time.monotonic(), [server.cpu_seconds() for server in servers]
            elections = count_elections(cluster, first_term, seconds)
            ended = time.monotonic()
            cpu_seconds = max(server.cpu_seconds() - before for server, before in zip(servers, cpu_before, strict=True))
        if bench:
            bench.assert_running()
    cpu_percent = 100 * cpu_seconds / (ended - began)
    kinds = (WRITE, READ) if bench else ()
    gaps = [max(max(probes.gaps(machine, kind, began, ended)) for machine in machines) for kind in kinds]
    checks = {
        "election": elections > 0,
        f"{probes.stale_reads} stale reads": probes.stale_reads > 0,
        "outage": any(gap >= min(CALL_TIMEOUT_SECONDS, seconds) for gap in gaps),
        "too much CPU": condition.is_idle and cpu_percent >= IDLE_CPU_LIMIT_PERCENT,
    }
    figures = [f"{seconds:g}", str(elections), *([f"{gap:.1f}" for gap in gaps] or ["", ""]), f"{cpu_percent:.1f}"]
    return figures, [failure for failure, applies in checks.items() if applies]


def main() -> None:
    """Runs the conditions and prints the table."""
    parser = command_line(__doc__)
    parser.add_argument("conditions", nargs="*", metavar="CONDITION", help="the conditions to run (all)")
    parser.add_argument("--seconds", type=float, default=600, help="how long each condition lasts (600; idle: 60)")
    parser.epilog = "conditions:\n" + "\n".join(f"  {name:12}{one.description}" for name, one in CONDITIONS.items())
    options = parser.parse_intermixed_args()
    if unknown := set(options.conditions) - set(CONDITIONS):
        parser.error(f"unknown condition {min(unknown)}: choose from {', '.join(CONDITIONS)}")
    rows, failed = [], []
    for name in options.conditions or CONDITIONS:
        try:
            figures, failures = measure(name, options)
        except AssertionError as error:
            print(f"{name}: {error}", file=sys.stderr)
            figures, failures = [""] * 5, ["run failed"]
        rows.append([name, *figures, f"**{', '.join(failures)}**" if failures else "ok"])
        failed += [name] if failures else []
        print(*rows[-1], sep="\t", file=sys.stderr)
    head = ["condition", "seconds", "new terms", "no write, s", "no read, s", "busiest node, % of a core", "result"]
    print(table(head, rows))
    if failed:
        raise SystemExit(f"mökv failed in: {' '.join(failed)}")


if __name__ == "__main__":
    main()
