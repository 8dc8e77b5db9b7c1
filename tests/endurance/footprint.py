"""Samples the memory, file descriptors and disk space of the nodes, and checks that they stay flat."""

import contextlib
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path

from page import table
from stores import Server

# Limit on the ratio of the last third of a run to the middle third. The first third fills the history and the log.
GROWTH_MAX = 1.1
# A shorter run is still filling the history and the log in its middle third.
MINUTES_MIN = 30


def disk_megabytes(server: Server) -> float:
    """Returns the size of the data directory."""
    total = 0
    for path in server.directory.rglob("*"):
        # The node deletes old files meanwhile.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total / 1e6


GAUGES: dict[str, Callable[[Server], float]] = {
    "memory, MB": lambda server: server.megabytes("VmRSS"),
    "descriptors": lambda server: len(list(Path(f"/proc/{server.process.pid}/fd").iterdir())),
    "disk, MB": disk_megabytes,
}
Sample = dict[str, float]


def sample(servers: Sequence[Server]) -> Sample:
    """Returns the highest value of each gauge among the servers."""
    return {name: max(map(gauge, servers)) for name, gauge in GAUGES.items()}


def check(samples: list[Sample], minutes: float) -> None:
    """Prints the mean of each gauge in each third of the run, and fails if a gauge has kept growing."""
    if minutes < MINUTES_MIN:
        print(f"growth was NOT checked, because that takes a run of at least {MINUTES_MIN} minutes")
        return
    size = len(samples) // 3
    thirds = [samples[:size], samples[size:-size], samples[-size:]]
    means = {name: [statistics.mean(one[name] for one in third) for third in thirds] for name in GAUGES}
    rows = [[name, *(f"{mean:.0f}" for mean in values)] for name, values in means.items()]
    print(table(["largest node", "first third", "middle third", "last third"], rows))
    grown = [name for name, (_, middle, last) in means.items() if last > middle * GROWTH_MAX]
    assert not grown, f"grew by more than {GROWTH_MAX - 1:.0%}: {'; '.join(grown)}"
