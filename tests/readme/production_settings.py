#!/usr/bin/env python3
"""Starts three nodes from the YAML file at the top of docs/settings.md, and checks what that file promises.

Only hosts and paths are replaced, and each node gets its own number in the settings that differ between nodes.

The test has its own network namespace, so it can use the default ports. If it cannot create the namespace, it is
skipped with a warning. Set REQUIRE_TOOLS=1 to fail instead.

usage: tests/readme/production_settings.py PATH-TO-MOKV
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

from harness import Timeout, Workspace, wait_for
from namespaces import namespace_workspace, run_in_namespaces

PAGE = Path(__file__).resolve().parents[2] / "docs/settings.md"
HOSTS = {number: f"127.0.0.{number}" for number in (1, 2, 3)}
TIMEOUT_SECONDS = 90
GIB = 1 << 30
# Findings of `mokv doctor` that a busy or full test machine can cause with any settings.
MACHINE_FINDINGS = {"clock", "disk_nearly_full", "election", "expensive_requests", "slow_disk"}
AS_NODE = "--cluster-key-file=cluster.key"
AS_APP = "--tls-dir=certs/app"


def settings(number: int, root: Path) -> str:
    """Returns the page's file for the node with this number, with all paths moved below `root`."""
    block = re.search(r"^```yaml\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    assert block, f"{PAGE} has no YAML block"
    own, shared = block[1].split("\n\n", 1)
    text = re.sub(r"\b1\b", str(number), own) + "\n" + shared
    return text.replace("10.0.0.", "127.0.0.").replace(": /", f": {root}/")


class Cluster:
    """Three nodes that are set up as the page describes. Each has a directory that stands for its machine."""

    def __init__(self, binary: Path, work: Workspace) -> None:
        self.binary, self.path, self.nodes = binary, work.path, []
        self.succeed("cert create-key cluster.key")
        self.succeed(f"cert create-client app {AS_NODE}")
        (self.path / "shared/backups").mkdir(parents=True)
        backup_key = base64.b64encode(os.urandom(32))
        for number in HOSTS:
            name = f"node-{number}"
            root = self.path / name
            (root / "etc/mokv/backup").mkdir(parents=True)
            shutil.copy(self.path / "cluster.key", root / "etc/mokv")
            (root / "etc/mokv/backup/backup.key").write_bytes(backup_key)
            (root / "mnt").symlink_to(self.path / "shared")
            (root / "var/log/mokv").mkdir(parents=True)
            config = root / "etc/mokv/mokv.yaml"
            config.write_text(settings(number, root))
            assert f"data-dir: {root}/" in config.read_text(), "the node would use this machine's own data directory"
            self.nodes.append(work.start(name, [binary, "serve", "--config-file", config]))

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Runs a `mokv` command against all nodes."""
        endpoints = ",".join(f"{host}:8400" for host in HOSTS.values())
        env = os.environ | {"MOKV_ENDPOINTS": endpoints, "MOKV_TIMEOUT": f"{TIMEOUT_SECONDS}s"}
        arguments = [str(self.binary), *command.split()]
        return subprocess.run(arguments, cwd=self.path, env=env, capture_output=True, text=True, check=False)

    def succeed(self, command: str) -> str:
        """Asserts that the command succeeds, and returns its output."""
        result = self.run(command)
        assert result.returncode == 0, result
        return result.stdout

    def refuse(self, command: str, message: str) -> None:
        """Asserts that the command fails with an error that contains `message`."""
        result = self.run(command)
        assert result.returncode != 0 and message in result.stderr, f"expected the error {message!r}: {result}"

    def wait(self, what: str, command: str, holds: Callable[[Any], bool]) -> Any:
        """Repeats the command until `holds` accepts its JSON output, and returns that output."""
        results = []

        def check() -> Any:
            for node in self.nodes:
                node.assert_running()
            results.append(self.run(f"{command} {AS_NODE} --output=json --timeout=10s"))
            output = json.loads(results[-1].stdout or "null")
            return output if output and holds(output) else None

        try:
            return wait_for(what, check, TIMEOUT_SECONDS, interval=0.2)
        except Timeout as timeout:
            raise Timeout(f"{timeout}: {results[-1]}") from None


def check_members(cluster: Cluster) -> None:
    """The nodes form one cluster in three zones with encrypted gossip, and each has a quota of almost 2 GiB."""

    def are_three_voters(members: list[dict[str, Any]]) -> bool:
        roles = sorted((member["role"], member["is_leader"]) for member in members if member["gossip"] == "alive")
        return roles == [("voter", False), ("voter", False), ("voter", True)]

    members = cluster.wait("three voters", "member list", are_three_voters)
    assert len({member.get("zone") for member in members}) == len(HOSTS), f"the zones must differ: {members}"
    assert all(member.get("gossip_encrypted") for member in members), f"gossip must be encrypted: {members}"
    nodes = cluster.wait("ready nodes", "status", lambda nodes: [node.get("ready") for node in nodes] == [True] * 3)
    assert all(1.8 * GIB < node["memory_quota_bytes"] < 2 * GIB for node in nodes), nodes


def check_access(cluster: Cluster) -> None:
    """A client needs TLS, a certificate and a permission. A denied request reaches the audit log."""
    wait_for("permissions", lambda: 'user "app"' in cluster.run(f"get app/key {AS_APP}").stderr, TIMEOUT_SECONDS)
    for host in HOSTS.values():
        cluster.refuse(f"get app/key --endpoints={host}:8400", "accepts only TLS")
    cluster.refuse("get app/key --cacert=certs/app/ca.crt", "no certificate")
    for command in ("role add app", "role grant app readwrite --prefix app/", "user add app --role app --no-password"):
        cluster.succeed(f"{command} {AS_NODE}")
    cluster.succeed(f"set app/key value {AS_APP}")
    cluster.refuse(f"set forbidden value {AS_APP}", "may not write")
    logs = list(cluster.path.glob("node-*/var/log/mokv/audit.jsonl"))
    assert len(logs) == len(HOSTS), f"each node must have an audit log: {logs}"
    wait_for("the audit entry", lambda: any("forbidden" in log.read_text() for log in logs), TIMEOUT_SECONDS)


def check_backup(cluster: Cluster) -> None:
    """The backup is healthy, has the key that `check_access` wrote, and can be restored only with `backup.key`."""
    cluster.wait(
        "a healthy backup of the write",
        "backup status",
        lambda backup: backup["health"] == "healthy" and backup["safe"] and backup["safe"]["revision"] > 0,
    )
    restore = "snapshot restore shared/backups --output=json"
    cluster.refuse(f"{restore} --data-dir=without-key", "encrypted")
    restored = json.loads(cluster.succeed(f"{restore} --data-dir=with-key --secrets=node-1/etc/mokv/backup"))
    assert restored["keys"] == 1, restored


def check_doctor(cluster: Cluster) -> None:
    """`mokv doctor` finds no fault in the settings, and reports that one node may fail."""
    cluster.wait(
        "a report without findings",
        "doctor",
        lambda report: report["tolerates"] == 1 and {found["kind"] for found in report["findings"]} <= MACHINE_FINDINGS,
    )


def main() -> None:
    """Runs this script again inside a network namespace, where it checks the file."""
    # These variables would override the file.
    for name in [name for name in os.environ if name.startswith("MOKV_")]:
        del os.environ[name]
    match sys.argv[1:]:
        case ["--inside", output, binary]:
            with namespace_workspace(Path(output)) as work:
                cluster = Cluster(Path(binary), work)
                for check in (check_members, check_access, check_backup, check_doctor):
                    check(cluster)
        case [binary]:
            if not shutil.which("unshare") or subprocess.call(["unshare", "-rn", "ip", "link", "set", "lo", "up"]):
                print("skipped: this test needs `ip`, and a network namespace from `unshare -rn`", file=sys.stderr)
                sys.exit(os.environ.get("REQUIRE_TOOLS") == "1")
            with run_in_namespaces({"production": [Path(binary).resolve(strict=True)]}):
                print("the production settings of docs/settings.md passed")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
