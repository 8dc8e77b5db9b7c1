#!/usr/bin/env python3
"""Runs the loads of tests/etcd/go/loads on mökv and etcd several times, and plots the median ratios. Needs root."""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import plot

MODULE = Path(__file__).resolve().parent.parent / "etcd" / "go"

# By how many times mökv is better in one row: in operations per second, and in CPU time per operation.
Ratios = tuple[float, float]


def ratios_of(figures: Path) -> dict[str, Ratios]:
    """Reads the figures of one round. A row whose rate is set by the load has a speed of 1."""
    results = {(result["row"], result["store"]): result for result in json.loads(figures.read_text())}
    ratios = {}
    for row in dict.fromkeys(row for row, _ in results):
        ours, theirs = results[row, "mokv"], results[row, "etcd"]
        if theirs["errors"]:
            print(f"{row} is left out of this round, because etcd had errors", file=sys.stderr)
            continue
        speed = 1.0 if ours["is_paced"] else ours["rate"] / theirs["rate"]
        ratios[row] = (speed, theirs["cpu_us"] / ours["cpu_us"])
    return ratios


def medians(rounds: list[dict[str, Ratios]]) -> dict[str, Ratios]:
    """Returns the median ratios of each row."""
    rows = dict.fromkeys(row for ratios in rounds for row in ratios)
    pairs = {row: [ratios[row] for ratios in rounds if row in ratios] for row in rows}
    return {
        row: (statistics.median(speed for speed, _ in both), statistics.median(cpu for _, cpu in both))
        for row, both in pairs.items()
    }


def main() -> None:
    """Builds the loads, runs the rounds, and prints or plots the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mokv", type=Path, help="the mokv binary")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    parser.add_argument("--rows", default="", help="a regular expression: run only these rows, and do not plot")
    parser.add_argument("--plot", type=Path, help="the SVG file to write")
    options = parser.parse_args()
    etcd = shutil.which("etcd") or sys.exit("etcd is not on the PATH: install etcd 3.7")
    environment = {**os.environ, "MOKV": str(options.mokv.resolve()), "ETCD": etcd}

    # /tmp is often kept in memory, which would hide the cost of syncing.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        loads, figures, rounds = Path(work, "loads"), Path(work, "figures.json"), []
        subprocess.run(["go", "build", "-o", loads, "./loads"], cwd=MODULE, check=True)
        for _ in range(options.rounds):
            command = [str(loads), "-dir", work, "-json", str(figures), "-rows", options.rows]
            if subprocess.run(command, env=environment, check=False).returncode:
                sys.exit("a load has failed: see the errors above")
            rounds.append(ratios_of(figures))

    ratios = medians(rounds)
    print(f"\n{'median ratio':<28} {'speed':>7} {'CPU':>7}")
    for row, (speed, cpu) in ratios.items():
        print(f"{row:<28} {speed:7.2f} {cpu:7.2f}")
    if options.plot and not options.rows:
        options.plot.write_text(plot.ratio_chart(ratios))


if __name__ == "__main__":
    main()
