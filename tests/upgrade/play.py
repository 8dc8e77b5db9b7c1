#!/usr/bin/env python3
"""Tests a rolling upgrade from one release to the next under load.

The upgrade runs twice, once with the old release's client and once with the new one. No request may fail, and the
cluster must not enable new features until all nodes support them.

usage: tests/upgrade/play.py OLD NEW     OLD and NEW are the paths of the two mokv binaries
"""

import json
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable

NODES = 3
# First port of the test cluster, chosen to be below the ephemeral port range. Each node uses three ports.
PORT = 21_000


class Node:
    """A node that keeps its data directory and addresses when it is restarted with a different binary."""

    def __init__(self, work: pathlib.Path, number: int) -> None:
        self.name = f"n{number}"
        self.work = work
        self.gossip, self.rpc, self.metrics = (PORT + 3 * number + port for port in range(3))
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.rpc}"

    def start(self, binary: pathlib.Path, *more: str) -> None:
        with (self.work / f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(
                [
                    *(binary, "serve", "--node-name", self.name, "--data-dir", self.work / self.name),
                    *("--bind-addr", f"127.0.0.1:{self.gossip}", "--rpc-port", str(self.rpc)),
                    *(
                        "--metrics-port",
                        str(self.metrics),
                        "--start-join-addrs",
                        f"127.0.0.1:{PORT},127.0.0.1:{PORT + 3}",
                    ),
                    *more,
                ],
                stdout=log,
                stderr=log,
            )

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            code = self.process.wait(timeout=60)
            assert code == 0, f"{self.name} ended with code {code}"
            self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def is_ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.metrics}/readyz", timeout=1) as answer:
                return answer.status == 200
        except (urllib.error.URLError, OSError):
            return False


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"in vain: {what}"
        time.sleep(0.1)


def feature_level(binary: pathlib.Path) -> int:
    """Returns the feature level that a new cluster of this release reaches."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(pathlib.Path(directory), 0)
        node.start(binary, "--bootstrap")
        command = [str(binary), "status", "-o", "json", "--endpoints", node.address]

        def level() -> int:
            return json.loads(subprocess.check_output(command))[0].get("feature_level", 0)

        try:
            until("a single node has enabled its features", lambda: node.is_ready() and level() > 0)
            return level()
        finally:
            node.kill()


def play(
    old: pathlib.Path, new: pathlib.Path, client: pathlib.Path, nodes: list[Node], load: list[subprocess.Popen[str]]
) -> None:
    endpoints = ",".join(node.address for node in nodes[:NODES])

    def ask(*args: str, binary: pathlib.Path = new) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [binary, *args, "--endpoints", endpoints], capture_output=True, text=True, timeout=60, check=False
        )

    def levels() -> set[int]:
        return {node.get("feature_level", 0) for node in json.loads(ask("status", "-o", "json").stdout)}

    new_level = feature_level(new)
    for node in nodes[:NODES]:
        node.start(old, "--bootstrap-expect", str(NODES))
    until("the old cluster is ready", lambda: all(node.is_ready() for node in nodes[:NODES]))
    assert ask("set", "before", "the upgrade", binary=old).returncode == 0
    command = [
        str(client),
        "bench",
        "--check",
        "--clients",
        "16",
        "--duration",
        "10m",
        "-o",
        "json",
        "--endpoints",
        endpoints,
    ]
    load.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
    time.sleep(2)

    old_level = max(levels())
    for node in nodes[:NODES]:
        assert max(levels()) == old_level, "an old node would not understand more"
        node.stop()
        node.start(new)
        until(f"{node.name} is ready with the new release", node.is_ready)
        print(f"{node.name} runs the new release")
    until("the cluster uses the new features", lambda: min(levels()) == new_level)
    print(f"feature level {max(levels())}, now that all nodes have it")
    time.sleep(2)

    bench = load.pop()
    bench.terminate()
    out, errors = bench.communicate(timeout=60)
    print(out.strip())
    assert bench.returncode == 0, errors
    assert json.loads(out)["failed"] == 0, "calls failed"

    assert ask("get", "before").stdout.strip() == "the upgrade"
    if new_level == old_level:
        return

    late = nodes[NODES]
    late.start(old)
    refusal = ""

    def is_refused() -> bool:
        nonlocal refusal
        refusal = ask("member", "add", late.address).stderr.strip()
        return "too old" in refusal

    until("an old node is refused", is_refused)
    print(refusal)
    assert not late.is_ready()


def main() -> None:
    old, new = (pathlib.Path(path).resolve() for path in sys.argv[1:3])
    for client, name in ((old, "old"), (new, "new")):
        print(f"clients of the {name} release")
        run(old, new, client)


def run(old: pathlib.Path, new: pathlib.Path, client: pathlib.Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        work = pathlib.Path(directory)
        nodes = [Node(work, number) for number in range(NODES + 1)]
        load: list[subprocess.Popen[str]] = []
        try:
            play(old, new, client, nodes, load)
        except BaseException:
            for log in sorted(work.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            for process in load:
                process.kill()
                process.wait()
            for node in nodes:
                node.kill()


if __name__ == "__main__":
    main()
