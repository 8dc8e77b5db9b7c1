"""Sets up five voters and a read replica with TLS, permissions, a backup, kept versions and prefix limits."""

import base64
import json
import os
import ssl
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness import Node, reserve_ports
from network import Host
from stores import REDIS_OFFSET, Server, Store

VOTERS = 5
# The clients' user. Some clients log in with its certificate, and others with its password.
USER, PASSWORD = "app", "endurance-password"
# The name of a certificate with full access.
ADMIN = "node"
# The prefix whose keys keep versions.
LEDGER, KEPT_VERSIONS = "ledger/", 3
# The prefix that the clients keep at its limit.
LIMITED, KEYS_MAX = "limited/", 20
LOCKS = "locks/"
# Timeout of the `mokv` commands. It is longer than a fault, so no command may fail.
COMMAND_TIMEOUT = "60s"


class Deployment:
    """The files and servers of the cluster, and the commands that reach it."""

    def __init__(self, binary: Path, flags: Sequence[str]) -> None:
        self.binary, self.flags = binary, flags
        self.servers: list[Server] = []

    def start(self, work: Path, hosts: list[Host]) -> Store:
        """Creates the certificates and the backup's key, and starts the nodes. The last host gets the read replica."""
        self.certs, self.backup, self.secrets = work / "certs", work / "backup", work / "secrets"
        addresses = [host.address for host in hosts]
        for arguments in (["create-ca"], ["create-node", ADMIN, *addresses], ["create-client", USER]):
            output_of([str(self.binary), "cert", *arguments], cwd=work)
        self.backup.mkdir()
        self.secrets.mkdir(0o700)
        (self.secrets / "backup.key").write_bytes(base64.b64encode(os.urandom(32)))
        shared = [f"--tls-dir={self.certs / ADMIN}", "--auth", "--memory-budget=1GiB", *self.flags]
        shared += [f"--backup-to={self.backup}", f"--backup-secrets={self.secrets}"]
        nodes = [Node(work, reserve_ports("endurance"), number, address) for number, address in enumerate(addresses)]
        for node, host in zip(nodes, hosts, strict=True):
            role = f"--bootstrap-expect={VOTERS}" if node.number < VOTERS else "--voter=false"
            command = node.command(self.binary, nodes, role, f"--redis-port={node.rpc + REDIS_OFFSET}", *shared)
            self.servers.append(Server(host, node.rpc, node.directory, command, self.tls(ADMIN)))
        return Store("mökv", ["etcd", "mokv", "redis"], self.servers)

    def configure(self) -> None:
        """Adds the clients' user and the rules of the prefixes."""
        self.run("role", "add", USER)
        for prefix in (LEDGER, LIMITED, LOCKS, "mokv-bench/"):
            self.run("role", "grant", USER, "readwrite", "--prefix", prefix)
        output_of(self.command("user", "add", USER, "--role", USER), input=PASSWORD)
        self.run("prefix", "set", LEDGER, f"--keep-versions={KEPT_VERSIONS}", "--max-size=100MiB")
        self.run("prefix", "set", LIMITED, f"--max-keys={KEYS_MAX}")

    def tls(self, certificate: str | None) -> ssl.SSLContext:
        """Returns TLS settings that trust the cluster, and present the named certificate if there is one."""
        context = ssl.create_default_context(cafile=self.certs / "ca.crt")
        if certificate:
            context.load_cert_chain(self.certs / certificate / "tls.crt", self.certs / certificate / "tls.key")
        return context

    def command(self, *arguments: str, certificate: str = ADMIN, endpoints: str = "") -> list[str]:
        """Returns a `mokv` command that connects to `endpoints`, or by default to all nodes."""
        endpoints = endpoints or ",".join(server.address for server in self.servers)
        variables = {"ENDPOINTS": endpoints, "TLS_DIR": self.certs / certificate, "TIMEOUT": COMMAND_TIMEOUT}
        return ["env", *(f"MOKV_{name}={value}" for name, value in variables.items()), str(self.binary), *arguments]

    def run(self, *arguments: str) -> str:
        """Runs a `mokv` command with full access, and returns its output."""
        return output_of(self.command(*arguments))

    def report(self, *arguments: str) -> Any:
        """Runs a `mokv` command with full access, and parses its JSON output."""
        return json.loads(self.run(*arguments, "-ojson"))


def output_of(command: list[str], **options: Any) -> str:
    """Runs a command and returns its output. Fails with the command's error message."""
    result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert result.returncode == 0, f"{' '.join(command)} failed:\n{result.stdout[-2000:]}{result.stderr}"
    return result.stdout
