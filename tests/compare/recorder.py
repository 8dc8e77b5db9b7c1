"""Records the calls of concurrent clients in the format of `mokv-check`, and runs that checker."""

import contextlib
import dataclasses
import itertools
import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# Exit codes of `mokv-check`.
LEGAL = 0
UNDECIDED = 3


@dataclasses.dataclass
class Call:
    """A pending call. Its outcome stays unknown unless the caller sets `result`."""

    result: dict[str, Any] = dataclasses.field(default_factory=lambda: {"outcome": "unknown", "reason": "no reply"})


def microseconds() -> int:
    """Returns the time of the clock that all events use."""
    return time.monotonic_ns() // 1000


class Recorder:
    """The history of one store. The store must start empty, and every write must be recorded."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.ids = itertools.count(1)

    @contextlib.contextmanager
    def call(self, client: int, op: dict[str, Any]) -> Iterator[Call]:
        """Records the start and the end of the call that the `with` block makes."""
        number, call = next(self.ids), Call()
        self.events.append({"event": "call", "id": number, "client": client, "at": microseconds(), "op": op})
        try:
            yield call
        finally:
            self.events.append({"event": "return", "id": number, "at": microseconds(), "result": call.result})

    def text(self) -> str:
        """Returns the history as JSON Lines."""
        return "".join(f"{json.dumps(event)}\n" for event in self.events)

    def check(self, checker: Path, *flags: str) -> int:
        """Runs `mokv-check`, which prints its verdict, and returns its exit code."""
        return subprocess.run([checker, "check", *flags, "-"], input=self.text(), text=True, check=False).returncode
