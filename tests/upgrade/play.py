#!/usr/bin/env python3
"""Tests a rolling upgrade from one release to the next under load.

The upgrade runs twice, once with the old release's client and once with the new one. No request may fail, and the
cluster must not enable new features until all nodes support them.

usage: tests/upgrade/play.py OLD NEW     OLD and NEW are the paths of the two mokv binaries
"""

import functools
import json
import pathlib
import subprocess
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "support"))
from harness import Node, Process, Workspace, reserve_ports, wait_for

NODES = 3
# An open cluster gets this setting before its upgrade, so the old release must accept it too.
UPGRADE_STEP = {"MOKV_INSECURE": "true"}

until = functools.partial(wait_for, seconds=60, interval=0.1)


def feature_level(binary: pathlib.Path) -> int:
    """Returns the feature level that a new cluster of this release reaches."""
    with Workspace() as work:
        node = Node(work.path, reserve_ports("single"), 0)
        work.start(node.name, node.command(binary, [node], "--bootstrap"))
        command = [str(binary), "status", "-o", "json", "--endpoints", node.address]

        def level() -> int:
            return json.loads(subprocess.check_output(command))[0].get("feature_level", 0)

        return until("a single node to enable its features", lambda: node.is_ready() and level())


def play(old: pathlib.Path, new: pathlib.Path, client: pathlib.Path, work: Workspace) -> None:
    *nodes, late = (Node(work.path, reserve_ports("cluster"), number) for number in range(NODES + 1))
    endpoints = ",".join(node.address for node in nodes)

    def start(node: Node, binary: pathlib.Path, *flags: str) -> Process:
        return work.start(node.name, node.command(binary, nodes[:2], *flags), UPGRADE_STEP)

    def ask(*args: str, binary: pathlib.Path = new) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [binary, *args, "--endpoints", endpoints], capture_output=True, text=True, timeout=60, check=False
        )

    def levels() -> set[int]:
        return {node.get("feature_level", 0) for node in json.loads(ask("status", "-o", "json").stdout)}

    new_level = feature_level(new)
    processes = [start(node, old, f"--bootstrap-expect={NODES}") for node in nodes]
    until("the old cluster to be ready", lambda: all(node.is_ready() for node in nodes))
    assert ask("set", "before", "the upgrade", binary=old).returncode == 0
    load = ["bench", "--check", "--clients", "16", "--duration", "10m", "-o", "json", "--endpoints", endpoints]
    bench = work.enter_context(
        subprocess.Popen([client, *load], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    )
    work.callback(bench.kill)
    time.sleep(2)

    old_level = max(levels())
    for node, process in zip(nodes, processes, strict=True):
        assert max(levels()) == old_level, "an old node would not understand more"
        code = process.stop()
        assert code == 0, f"{node.name} ended with code {code}"
        start(node, new)
        until(f"{node.name} to be ready with the new release", node.is_ready)
        print(f"{node.name} runs the new release")
    until("the cluster to use the new features", lambda: min(levels()) == new_level)
    print(f"feature level {max(levels())}, now that all nodes have it")
    time.sleep(2)

    bench.terminate()
    out, errors = bench.communicate(timeout=60)
    print(out.strip())
    assert bench.returncode == 0, errors
    assert json.loads(out)["failed"] == 0, "calls failed"

    assert ask("get", "before").stdout.strip() == "the upgrade"
    if new_level == old_level:
        return

    start(late, old)
    refusal = ""

    def is_refused() -> bool:
        nonlocal refusal
        refusal = ask("member", "add", late.address).stderr.strip()
        return "too old" in refusal

    until("an old node to be refused", is_refused)
    print(refusal)
    assert not late.is_ready()


def remove_last_old_member(old: pathlib.Path, new: pathlib.Path, work: Workspace) -> None:
    """A member that is down keeps the feature level from rising. Once an operator has removed it, it must stay out."""
    nodes = [Node(work.path, reserve_ports("cluster"), number) for number in range(NODES + 1)]

    def start(node: Node, binary: pathlib.Path, *flags: str) -> Process:
        process = work.start(node.name, node.command(binary, nodes[:2], *flags))
        until(f"{node.name} to be ready or to exit", lambda: node.is_ready() or process.process.poll() is not None)
        return process

    processes = [start(node, old, f"--bootstrap={node is nodes[0]}") for node in nodes]
    processes.pop().kill()
    for node, process in zip(nodes, processes, strict=False):
        process.stop()
        start(node, new)
    subprocess.run([new, "member", "remove", nodes[-1].name, "--yes", "--endpoints", nodes[0].address], check=True)
    assert start(nodes[-1], new).process.poll() is not None, "the removed node is a member again"


def main() -> None:
    old, new = (pathlib.Path(path).resolve() for path in sys.argv[1:3])
    for client, name in ((old, "old"), (new, "new")):
        print(f"clients of the {name} release")
        with Workspace() as work:
            play(old, new, client, work)
    with Workspace() as work:
        remove_last_old_member(old, new, work)


if __name__ == "__main__":
    main()
