"""Runs the parts of a test concurrently, each in a network namespace of its own. Needs unshare and ip."""

import contextlib
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from harness import Command, Workspace


@contextlib.contextmanager
def run_in_namespaces(parts: Mapping[str, Command]) -> Iterator[Path]:
    """Runs `THIS-SCRIPT --inside OUTPUT/NAME ARGUMENT...` for each part, and yields OUTPUT if all parts succeed.

    OUTPUT is a temporary directory for logs and results. It is kept if a part or the caller's block fails.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    output = Path(tempfile.mkdtemp(prefix=f"{Path(sys.argv[0]).stem}-"))
    command = ["unshare", "--net", "--mount", "--map-root-user", sys.executable, sys.argv[0], "--inside"]
    try:
        with contextlib.ExitStack() as stack:
            children = {}
            for name, arguments in parts.items():
                children[name] = stack.enter_context(subprocess.Popen([*command, output / name, *arguments]))
                stack.callback(children[name].terminate)
            if failed := [name for name, child in children.items() if child.wait()]:
                sys.exit(f"failed: {', '.join(failed)}")
        yield output
    except BaseException:
        print(f"the logs are kept in {output}", file=sys.stderr)
        raise
    shutil.rmtree(output)


@contextlib.contextmanager
def namespace_workspace(output: Path) -> Iterator[Workspace]:
    """Sets up one part of `run_in_namespaces`. Copies its logs to `output` on exit."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    output.mkdir()
    with Workspace() as work:
        try:
            yield work
        finally:
            for log in work.path.glob("*.log"):
                shutil.copy(log, output)
