#!/usr/bin/env python3
"""Starts mökv nodes and other servers for the script tests, on ports that no other suite uses.

Python tests import this module. Shell scripts run it: it starts a `mokv dev` cluster, runs COMMAND, and stops the
cluster. If COMMAND fails, it prints the logs. COMMAND gets these environment variables:

    CLUSTER_ENDPOINTS   the gRPC addresses of the nodes, separated by commas
    CLUSTER_PID         the process ID of `mokv dev`
    CLUSTER_WORK        a temporary directory, in which nodes.json holds the output of `mokv dev -o json`

usage: tests/support/harness.py PATH-TO-MOKV NUMBER-OF-NODES COMMAND...
"""

import contextlib
import dataclasses
import functools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]

LOOPBACK = "127.0.0.1"
# The first port of each block. The blocks are below the ports of the other tests and of outgoing connections.
PORT_BLOCKS = range(10_000, 18_000, 100)
# The sockets that mark this process's blocks as reserved.
RESERVATIONS: list[socket.socket] = []


@functools.cache
def reserve_ports(name: str) -> int:
    """Reserves 99 free ports until this process exits, and returns the first. The same name gets the same ports.

    The reservation is a listener on the 100th port, so the ports stay reserved while their server is down.
    """
    for first in PORT_BLOCKS:
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:
            reservation = on_error.enter_context(socket.create_server((LOOPBACK, first + 99)))
            for port in range(first, first + 99):
                socket.create_server((LOOPBACK, port)).close()
            on_error.pop_all()
            RESERVATIONS.append(reservation)
            return first
    raise OSError(f"no free ports for {name} between {PORT_BLOCKS.start} and {PORT_BLOCKS.stop}")


class Timeout(AssertionError):
    """`wait_for` gave up. Unlike `TimeoutError`, this is not an `OSError`, which an outer `wait_for` would ignore."""


def wait_for(what: str, check: Callable[[], T | None], seconds: float = 300, interval: float = 0.05) -> T:
    """Calls `check` until it returns a true value, and returns that value. Retries after an `OSError`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if result := check():
                return result
        time.sleep(interval)
    raise Timeout(f"timed out after {seconds} s waiting for {what}")


class Process:
    """A child process that appends its output to `log`. `env` is added to its environment."""

    def __init__(self, command: Command, log: Path, env: dict[str, str] | None = None) -> None:
        self.command, self.log, self.env = command, log, os.environ | (env or {})
        self.start()

    def start(self) -> None:
        """Starts the process, or restarts it after it has exited."""
        with self.log.open("a") as out:
            self.process = subprocess.Popen(self.command, stdout=out, stderr=out, env=self.env)

    def stop(self) -> int:
        """Stops the process with SIGTERM, even if it is suspended, and returns its exit code."""
        self.process.terminate()
        self.process.send_signal(signal.SIGCONT)
        return self.process.wait(60)

    def kill(self) -> None:
        """Kills the process, and waits until it is gone."""
        self.process.kill()
        self.process.wait()

    def assert_running(self) -> None:
        """Fails with the end of the log if the process has exited."""
        code = self.process.poll()
        assert code is None, f"{self.log.stem} exited with code {code}:\n{self.log.read_text()[-2000:]}"


@dataclasses.dataclass
class Node:
    """The directory and the three ports of a mökv node, for tests that start and stop each node themselves."""

    work: Path
    first_port: int
    number: int
    host: str = LOOPBACK

    def __post_init__(self) -> None:
        self.gossip, self.rpc, self.metrics = (self.first_port + 3 * self.number + offset for offset in range(3))
        self.name = f"n{self.number}"
        self.address = f"{self.host}:{self.rpc}"
        self.directory = self.work / f"mokv-{self.rpc}"

    def command(self, binary: Path, seeds: Sequence["Node"], *flags: str) -> list[str]:
        """Returns the command that runs this node and joins it to `seeds`."""
        joins = ",".join(f"{seed.host}:{seed.gossip}" for seed in seeds)
        command = [str(binary), "serve", f"--node-name={self.name}", f"--data-dir={self.directory}"]
        command += [f"--bind-addr={self.host}:{self.gossip}", f"--rpc-port={self.rpc}"]
        return [*command, f"--metrics-port={self.metrics}", f"--start-join-addrs={joins}", *flags]

    def is_ready(self) -> bool:
        """Returns whether the node passes its readiness check."""
        try:
            with urllib.request.urlopen(f"http://{self.host}:{self.metrics}/readyz", timeout=1) as response:
                return response.status == 200
        except OSError:
            return False


def print_logs(directory: Path) -> None:
    """Prints the last lines of each process's log."""
    for log in sorted([*directory.glob("*.log"), *directory.glob("*/node-*.log")]):
        lines = log.read_text(errors="replace").splitlines()[-20:]
        print(f"--- {log.relative_to(directory)}", *lines, sep="\n", file=sys.stderr)


class Workspace(contextlib.ExitStack):
    """A temporary directory and the processes that use it. Removes both on exit, and prints the logs after an error."""

    def __init__(self) -> None:
        super().__init__()
        self.path = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.push(lambda error, *_: print_logs(self.path) if error else None)

    def start(self, name: str, command: Command, env: dict[str, str] | None = None) -> Process:
        """Starts a process that logs to NAME.log and is killed on exit."""
        process = Process(command, self.path / f"{name}.log", env)
        self.callback(process.kill)
        return process

    def start_cluster(self, binary: str | Path, name: str, *flags: str, **env: str) -> dict[str, Any]:
        """Runs `mokv dev` in the directory NAME until it is ready. Returns its JSON output, with its own `pid` added."""
        port = reserve_ports(name)
        ports = [f"--rpc-port={port}", f"--metrics-port={port + 5}"]
        dev = self.start(name, [binary, "dev", *ports, f"--data-dir={self.path / name}", "-ojson", *flags], env)
        self.callback(dev.stop)

        def output() -> re.Match[str] | None:
            dev.assert_running()
            return re.search(r'^\{"nodes".*\n', dev.log.read_text(), re.MULTILINE)

        return json.loads(wait_for(f"{name} to start", output, seconds=60)[0]) | {"pid": dev.process.pid}


def main() -> None:
    """Runs a command against a new cluster, and exits with the command's exit code."""
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    binary, count, *command = sys.argv[1:]
    # Exit through the workspace, so that the cluster is stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with Workspace() as work:
        cluster = work.start_cluster(Path(binary).absolute(), "cluster", f"--nodes={count}")
        (work.path / "nodes.json").write_text(json.dumps(cluster))
        endpoints = ",".join(node["rpc_addr"] for node in cluster["nodes"])
        env = {"CLUSTER_ENDPOINTS": endpoints, "CLUSTER_PID": str(cluster["pid"]), "CLUSTER_WORK": str(work.path)}
        if code := subprocess.call(command, env=os.environ | env):
            sys.exit(code)


if __name__ == "__main__":
    main()
