"""Runs commands and waits for conditions."""

import subprocess
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def run(*arguments: str, check: bool = True, text: bool = True) -> subprocess.CompletedProcess[Any]:
    """Runs a command and captures its output. With `check`, a failure raises an error that includes the output."""
    done = subprocess.run(arguments, check=False, capture_output=True, text=text)
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(arguments)}: {done.returncode}: {done.stdout}{done.stderr}")
    return done


def until(what: str, condition: Callable[[], T], seconds: int = 90) -> T:
    """Calls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        result = condition()
        if result:
            return result
        time.sleep(0.1)
    raise TimeoutError(f"not within {seconds} s: {what}")
