#!/usr/bin/env python3
"""Runs an arm64 node under qemu in a cluster with two amd64 nodes, and checks that all three hold the same data.

The arm64 node installs a snapshot from the others, runs a Lua script as a follower and as the leader, and recovers
from a crash. Then the amd64 binary takes over its data directory. The state hashes must match after each step.

Needs an amd64 machine with qemu-user-static. qemu does not emulate arm64's weaker memory ordering, so this test cannot
find races that only real hardware shows.

usage: tests/arm64/mixed_cluster.py AMD64_BINARY ARM64_BINARY     `deploy/compile arm64 FILE` builds the second one
"""

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from harness import Node, Process, Workspace, reserve_ports, wait_for

# The values of the field e_machine in an ELF header.
ELF_MACHINES = {"amd64": 62, "arm64": 183}
TIMEOUT_SECONDS = 120
# Emulation is slow. These timeouts prevent elections that the test did not ask for.
SLOW_ELECTIONS = ["--election-timeout-min=3s", "--election-timeout-max=6s"]
# The amd64 nodes purge their logs early, so that a new node needs a snapshot.
SHORT_LOG = ["--snapshot-threshold=64KiB", "--log-segment-size=64KiB"]
# Uses what differs between the processors in Lua's C code: the sign of `char`, floating point, and longjmp for errors.
SCRIPT = r"""
local sum = 0
for i = 1, 1000 do sum = sum + math.sqrt(i) / 7 end
local caught = not pcall(error, 'expected')
local result = cjson.encode({
  sum = string.format('%.6f', sum), caught = caught, byte = string.byte('\200'), bits = bit.bxor(0xff00, 0x0ff0),
  sha1 = redis.sha1hex(ARGV[1]),
})
redis.call('SET', KEYS[1], result, 'EX', 3600)
redis.call('INCR', KEYS[2])
return result
"""
SCRIPT_RESULT = {
    "sum": "3013.922270",
    "caught": True,
    "byte": 200,
    "bits": 0xF0F0,
    "sha1": "a9993e364706816aba3e25717850c26c9cd0d89d",
}


def binary_for(architecture: str, path: str) -> Path:
    """Returns the absolute path, and exits unless the file is a Linux binary for the architecture."""
    try:
        with open(path, "rb") as file:
            header = file.read(20)
    except OSError as error:
        sys.exit(f"can't read {path}: {error.strerror}")
    if header[:4] != b"\x7fELF" or int.from_bytes(header[18:], "little") != ELF_MACHINES[architecture]:
        sys.exit(
            f"{path} is not a Linux binary for {architecture}. Build one with `deploy/compile {architecture} FILE`"
        )
    return Path(path).absolute()


def redis_port(node: Node) -> int:
    return node.first_port + 50 + node.number


def redis(node: Node, *arguments: str) -> str:
    """Sends a command to the node's Redis port, and returns the reply, which must be a bulk string."""
    request = f"*{len(arguments)}\r\n" + "".join(f"${len(each.encode())}\r\n{each}\r\n" for each in arguments)
    with socket.create_connection((node.host, redis_port(node)), TIMEOUT_SECONDS) as connection:
        connection.sendall(request.encode())
        with connection.makefile("rb") as reply:
            first = reply.readline()
            assert re.fullmatch(rb"\$\d+\r\n", first), f"{node.name} replied to {arguments[0]} with {first!r}"
            return reply.read(int(first[1:])).decode()


def snapshot_index(node: Node) -> int:
    with urllib.request.urlopen(f"http://{node.host}:{node.metrics}/metrics", timeout=TIMEOUT_SECONDS) as response:
        return int(re.findall(r"^mokv_snapshot_index (\d+)", response.read().decode(), re.MULTILINE)[0])


class Cluster:
    """Three nodes, of which the last one is `arm`. A binary is a list, because it may include the emulator."""

    def __init__(self, work: Workspace, amd64: list[str]) -> None:
        self.work, self.amd64 = work, amd64
        self.nodes = [Node(work.path, reserve_ports("arm64"), number) for number in range(3)]
        self.arm = self.nodes[2]
        self.processes: dict[str, Process] = {}
        self.script_runs = 0

    def start(self, node: Node, binary: list[str], *flags: str) -> None:
        command = node.command(Path(binary[-1]), self.nodes[:2], f"--redis-port={redis_port(node)}", *SLOW_ELECTIONS)
        self.processes[node.name] = self.work.start(node.name, [*binary[:-1], *command, *flags])

    def mokv(self, binary: list[str], *arguments: str) -> str:
        command = [*binary, *arguments, f"--endpoints={self.nodes[0].address}", "--timeout=60s"]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS)

    def statuses(self) -> list[dict[str, Any]]:
        """Returns the status of each ready member. Fails if a node has exited."""
        for process in self.processes.values():
            process.assert_running()
        command = [*self.amd64, "status", "-ojson", f"--endpoints={self.nodes[0].address}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        return [status for status in json.loads(done.stdout or "[]") if status.get("ready")]

    def wait_for_voters(self, count: int) -> None:
        def voters() -> int:
            return sum(status["state"] in ("leader", "follower") for status in self.statuses())

        wait_for(f"{count} ready voters", lambda: voters() == count, TIMEOUT_SECONDS, interval=0.2)

    def write(self, binary: list[str], size: int) -> None:
        """Writes values of `size` bytes to 400 keys for two seconds."""
        flags = ["--workload=set", "--clients=4", "--keys=100", f"--value-size={size}", "--duration=2s", "--keep-keys"]
        report = json.loads(self.mokv(binary, "bench", *flags, "-ojson"))
        assert report["failed"] == 0, report

    def write_until(self, what: str, condition: Callable[[], bool]) -> None:
        def write_and_check() -> bool:
            self.write(self.amd64, size=1000)
            return condition()

        wait_for(what, write_and_check, TIMEOUT_SECONDS)

    def run_script(self, node: Node) -> None:
        result = redis(node, "EVAL", SCRIPT, "2", "script/result", "script/runs", "abc")
        assert json.loads(result) == SCRIPT_RESULT, f"{node.name} returned {result}"
        self.script_runs += 1
        for reader in self.nodes:
            assert redis(reader, "GET", "script/result") == result, reader.name
            assert redis(reader, "GET", "script/runs") == str(self.script_runs), reader.name

    def assert_leader(self, node: Node) -> None:
        leaders = [status["name"] for status in self.statuses() if status["state"] == "leader"]
        assert leaders == [node.name], f"{node.name} should be the leader, but the leaders are {leaders}"

    def compare_hashes(self, step: str) -> None:
        def at_same_index() -> list[dict[str, Any]] | None:
            statuses = self.statuses()
            indexes = {status["applied_index"] for status in statuses}
            return statuses if len(statuses) == len(self.nodes) and len(indexes) == 1 else None

        statuses = wait_for("all nodes to apply the same entries", at_same_index, TIMEOUT_SECONDS, interval=0.2)
        hashes = {status["name"]: status["state_hash"] for status in statuses}
        assert len(set(hashes.values())) == 1 and all(hashes.values()), f"{step}: the state hashes differ: {hashes}"
        print(f"{step}: all nodes have {statuses[0]['keys']} keys and the hash {statuses[0]['state_hash']}", flush=True)


def play(work: Workspace, amd64: list[str], arm64: list[str]) -> None:
    cluster = Cluster(work, amd64)
    founders, arm = cluster.nodes[:2], cluster.arm
    for node in founders:
        cluster.start(node, amd64, "--bootstrap-expect=2", *SHORT_LOG)
    wait_for("the amd64 nodes", lambda: all(node.is_ready() for node in founders), TIMEOUT_SECONDS)

    def has_purged(node: Node) -> bool:
        return not (node.directory / "log" / f"{1:020}.seg").exists()

    cluster.write_until("the amd64 nodes to purge their logs", lambda: all(map(has_purged, founders)))
    # With this threshold, the node never takes a snapshot of its own.
    cluster.start(arm, arm64, "--snapshot-threshold=1GiB")
    cluster.wait_for_voters(3)
    assert snapshot_index(arm) > 0, "the arm64 node should have installed a snapshot"
    cluster.compare_hashes("arm64 installed a snapshot from amd64")

    cluster.run_script(founders[0])
    cluster.run_script(arm)
    cluster.write(amd64, size=100)
    cluster.compare_hashes("arm64 ran a script as a follower")

    cluster.mokv(amd64, "member", "transfer-leader", arm.name)
    cluster.compare_hashes("arm64 became the leader")
    cluster.assert_leader(arm)
    cluster.run_script(arm)
    cluster.write(arm64, size=300)
    cluster.assert_leader(arm)
    cluster.compare_hashes("arm64 led, ran a script, and served its own client")

    installed = snapshot_index(arm)
    cluster.processes[arm.name].kill()
    cluster.start(arm, arm64, *SHORT_LOG)
    cluster.wait_for_voters(3)
    cluster.write_until("the arm64 node to take a snapshot", lambda: snapshot_index(arm) > installed)
    cluster.compare_hashes("arm64 recovered from a crash, and took a snapshot")

    assert cluster.processes[arm.name].stop() == 0, "the arm64 node should shut down cleanly"
    cluster.start(arm, amd64)
    cluster.wait_for_voters(3)
    cluster.compare_hashes("amd64 loaded the data directory of arm64")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    amd64, arm64 = binary_for("amd64", sys.argv[1]), binary_for("arm64", sys.argv[2])
    qemu = shutil.which("qemu-aarch64-static") or shutil.which("qemu-aarch64")
    if not qemu:
        sys.exit("qemu-aarch64-static is missing: apt-get install qemu-user-static")
    # Exit through the workspace, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with Workspace() as work:
        play(work, [str(amd64)], [qemu, str(arm64)])
    print("6 passed, 0 failed")


if __name__ == "__main__":
    main()
