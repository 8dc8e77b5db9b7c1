#!/usr/bin/env python3
"""Measures how long a half-broken machine or link keeps the healthy nodes of mökv and etcd from serving.

Each scenario gets a new cluster. Every node gets a write and a linearizable read every 0.1 s, so a figure of up to 0.3
means that the fault was not noticed. Figures count from the moment that the fault is complete, and ">" marks an
outage that lasted until the fault ended. etcd is taken from the PATH. Needs root.

Exits with 1 if mökv misses an aim, returns a stale read, or does not recover after the fault. The aims apply with read
leases off. With --read-lease, the healthy nodes only have to serve again while the fault lasts.
"""

import argparse
import dataclasses
import shutil
import sys
import threading
import time
from pathlib import Path

import scenarios
from machines import Machine, command_line, highest_term, is_leading, node_flags, start_cluster
from page import publish, table
from plot import outage_chart
from probes import READ, WRITE, Probes
from scenarios import DNS_SCENARIOS, SCENARIOS, Aim, Scenario
from stores import encoded

# Time for which the probes run before the fault, so that the nodes have opened their connections.
WARM_UP_SECONDS = 2
# A longer period without a successful call counts as a stall.
STALL_SECONDS = 0.5
# An outage counts as lasting if it is this old when the fault ends, or if it covers half of a short run.
LASTING_SECONDS = 5


@dataclasses.dataclass(frozen=True)
class Outage:
    """The periods without one kind of call, on the healthy node that fared worst."""

    seconds: float
    stalls: int
    is_lasting: bool

    def __str__(self) -> str:
        return f"{'> ' if self.is_lasting else ''}{self.seconds:.1f}"


@dataclasses.dataclass(frozen=True)
class Result:
    """What one store did in one scenario."""

    store: str
    writes: Outage
    reads: Outage
    # `None` if no node reported its term.
    new_terms: int | None
    has_new_leader: bool
    stale_reads: int

    def cells(self) -> list[str]:
        """Formats the result for the table."""
        return [str(self.writes), str(self.reads), "unknown" if self.new_terms is None else str(self.new_terms)]

    def misses(self, aim: Aim) -> list[str]:
        """Returns the ways in which the result misses an aim."""
        outages = [self.writes, self.reads]
        stalls = max(outage.stalls for outage in outages)
        checks = {
            f"{self.stale_reads} stale reads": self.stale_reads > 0,
            "lasting outage": any(outage.is_lasting for outage in outages),
            "too slow": aim.seconds is not None and any(round(outage.seconds, 1) > aim.seconds for outage in outages),
            f"{stalls} stalls": aim.replaces_leader and stalls > 1,
            "same leader": aim.replaces_leader and not self.has_new_leader,
            "election": aim.keeps_leader and self.new_terms != 0,
        }
        return [miss for miss, applies in checks.items() if applies]


def outage(probes: Probes, machines: list[Machine], kind: str, began: float, ended: float) -> Outage:
    """Summarises the periods without a successful call on any of the machines."""
    gaps = [probes.gaps(machine, kind, began, ended) for machine in machines]
    return Outage(
        seconds=max(map(max, gaps)),
        stalls=max(sum(gap > STALL_SECONDS for gap in of_node) for of_node in gaps),
        is_lasting=any(of_node[-1] > min(LASTING_SECONDS, (ended - began) / 2) for of_node in gaps),
    )


def send_writes(scenario: Scenario, machines: list[Machine], is_over: threading.Event) -> None:
    """Sends the scenario's extra writes. A large value goes to the leader, so that it is sure to enter the log."""
    count, size = scenario.writes
    target = machines[scenarios.LEADER] if size == scenarios.LARGE_VALUE_BYTES else machines[-1]
    for _ in range(count):
        if not is_over.is_set():
            target.call("kv/put", {"key": encoded("extra"), "value": encoded("x" * size)}, scenario.timeout_seconds)


def measure(binary: Path | None, scenario: Scenario, options: argparse.Namespace) -> Result:
    """Runs one scenario on a new cluster of mökv, or of etcd if `binary` is `None`."""
    logs = options.logs and options.logs / scenario.name
    has_names = scenario.lookup_seconds is not None
    with start_cluster(binary, node_flags(options), logs, scenario.nodes, has_names=has_names) as cluster:
        with Probes(cluster.machines, scenario.timeout_seconds) as probes:
            time.sleep(WARM_UP_SECONDS)
            machines = cluster.leader_first()
            healthy, first_term, is_over = scenario.healthy(machines), highest_term(machines), threading.Event()
            cluster.work.callback(is_over.set)
            if cluster.name_server and scenario.lookup_seconds:
                cluster.name_server.delay = scenario.lookup_seconds
            with scenario.injected(machines):
                began = time.monotonic()
                threading.Thread(target=send_writes, args=(scenario, machines, is_over)).start()
                time.sleep(options.seconds)
                ended = time.monotonic()
                is_over.set()
                # A restarted etcd answers no call until its cluster has a leader.
                is_silent = not binary and not any(machine.status() for machine in healthy)
                new_terms = None if is_silent else highest_term(healthy) - first_term
                has_new_leader = any(is_leading(follower.status()) for follower in machines[1:])
            # Keep probing, because a deposed leader is most likely to return a stale read when its fault ends.
            cluster.repair()
            if binary:
                cluster.leader_first()
        writes, reads = (outage(probes, healthy, kind, began, ended) for kind in (WRITE, READ))
        return Result(cluster.name, writes, reads, new_terms, has_new_leader, probes.stale_reads)


def try_to_measure(binary: Path | None, scenario: Scenario, options: argparse.Namespace) -> Result | None:
    """Runs one scenario and prints its progress. Returns `None` if a node exits or the cluster does not recover."""
    try:
        result = measure(binary, scenario, options)
    except AssertionError as error:
        print(f"{scenario.name}: {error}", file=sys.stderr)
        return None
    print(scenario.name, result.store, *result.cells(), sep="\t", file=sys.stderr)
    return result


def main() -> None:
    """Runs the scenarios and prints the table."""
    parser = command_line(__doc__)
    scenarios.add_argument(parser, SCENARIOS + DNS_SCENARIOS)
    parser.add_argument("--seconds", type=float, default=20, help="how long each fault lasts (20)")
    parser.add_argument("--store", choices=["mokv", "etcd", "both"], default="both", help="what to measure (both)")
    parser.add_argument("--write", type=Path, help="page whose section 'gray' is replaced with the table")
    parser.add_argument("--plot", type=Path, help="SVG file that receives a plot of both stores")
    options = parser.parse_intermixed_args()
    has_mokv, has_etcd = options.store != "etcd", options.store != "mokv"
    if has_etcd and not shutil.which("etcd"):
        parser.error("etcd is not on the PATH: install it, or pass --store mokv")
    if options.plot and options.store != "both":
        parser.error("--plot needs both stores")
    rows, missed, outages, etcd_name = [], [], {}, "etcd"
    for scenario in options.scenarios or SCENARIOS + DNS_SCENARIOS:
        row = [scenario.name]
        if has_mokv:
            aim = Aim() if options.read_lease else scenario.aim
            ours = try_to_measure(options.mokv, scenario, options)
            misses = ours.misses(aim) if ours else ["run failed"]
            row += [*(ours.cells() if ours else [""] * 3), str(aim), f"**{', '.join(misses)}**" if misses else "ok"]
            missed += [scenario.name] if misses else []
        if has_etcd:
            theirs = try_to_measure(None, scenario, options)
            etcd_name = theirs.store if theirs else etcd_name
            row += theirs.cells() if theirs else ["run failed", "", ""]
        rows.append(row)
        if options.plot and ours and theirs:
            outages[scenario.name] = [(result.writes.seconds, str(result.writes)) for result in (ours, theirs)]
    head = ["fault"]
    head += ["mökv: no write, s", "no read, s", "new terms", "aim, s", "result"] if has_mokv else []
    head += [f"{etcd_name}: no write, s", "no read, s", "new terms"] if has_etcd else []
    publish(table(head, rows), options.write, "gray")
    if options.plot:
        options.plot.write_text(outage_chart(outages))
    if missed:
        raise SystemExit(f"mökv failed in: {' '.join(missed)}")


if __name__ == "__main__":
    main()
