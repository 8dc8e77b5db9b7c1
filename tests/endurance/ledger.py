"""Finds lost writes without letting the data grow: a writer cycles through its keys, and reads each before it writes."""

import dataclasses
import itertools
import random

from apis import Client
from deployment import LEDGER
from scenarios import LARGE_VALUE_BYTES

# Keys of each writer. A cycle through them takes longer than the time between faults, so each write must survive one.
KEYS = 1000
# The share of values that do not fit into one packet.
LARGE_SHARE = 0.02
PADDING = "."


@dataclasses.dataclass
class Entry:
    """The values that one key may have, without their padding."""

    key: str
    # The last value that was acknowledged or read. It is empty until then.
    current: str = ""
    # The values of writes with an unknown outcome. Each may still take effect, once.
    unknown: set[str] = dataclasses.field(default_factory=set)

    def check(self, found: str) -> None:
        """Fails unless a linearizable read may return `found`."""
        found = found.rstrip(PADDING)
        assert found in {self.current, *self.unknown}, (
            f"a write was lost: {self.key} is {found!r}, not {self.current!r}"
        )
        self.unknown.discard(found)
        self.current = found


class Ledger:
    """The keys of one writer, and the writes that were acknowledged. Every write has a unique value."""

    def __init__(self, name: str) -> None:
        self.entries = [Entry(f"{LEDGER}{name}/{number}") for number in range(KEYS)]
        self.turns = itertools.cycle(self.entries)
        self.values = (f"{name}-{number}" for number in itertools.count())
        self.acknowledged: list[str] = []

    def step(self, client: Client) -> None:
        """Checks the next key, and overwrites it."""
        entry, value = next(self.turns), next(self.values)
        entry.check(client.get(entry.key))
        entry.unknown.add(value)
        client.set(entry.key, value.ljust(LARGE_VALUE_BYTES if random.random() < LARGE_SHARE else 0, PADDING))
        entry.unknown.remove(value)
        entry.current = value
        self.acknowledged.append(value)
