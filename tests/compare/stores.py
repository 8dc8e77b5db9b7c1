"""Starts mökv, etcd and Redis for benchmarks. All three sync every write to disk before they respond."""

import base64
import json
import os
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from network import Host

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from harness import Node, Process, reserve_ports, wait_for

# A mökv node's port for Redis clients is this far above its gRPC port.
REDIS_OFFSET = 50


class Server(Process):
    """One server process. If `tls` is set, calls to the server use it."""

    def __init__(
        self, host: Host, port: int, directory: Path, command: list[str], tls: ssl.SSLContext | None = None
    ) -> None:
        self.host, self.port, self.directory, self.tls = host, port, directory, tls
        self.address = f"{host.address}:{port}"
        self.redis_address = f"{host.address}:{port + REDIS_OFFSET}"
        super().__init__([*host.enter, *command], directory.with_suffix(".log"), {"MOKV_INSECURE": "true"})

    def is_listening(self) -> bool:
        """Returns whether the port is open. Fails with the server's log if the process has ended."""
        self.assert_running()
        with socket.socket() as probe:
            return probe.connect_ex((self.host.address, self.port)) == 0

    def call(self, path: str, request: dict[str, Any], timeout: float = 5) -> Any:
        """Calls etcd's JSON API."""
        https = urllib.request.HTTPSHandler(context=self.tls)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        scheme = "https" if self.tls else "http"
        with direct.open(f"{scheme}://{self.address}/v3/{path}", json.dumps(request).encode(), timeout) as response:
            return json.load(response)

    def is_leader(self) -> bool:
        """Returns whether this server is the leader of its cluster."""
        status = self.call("maintenance/status", {})
        return status.get("leader") == status["header"]["member_id"]

    def cpu_seconds(self) -> float:
        """Returns the CPU time used so far."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def megabytes(self, field: str) -> float:
        """Returns a memory figure of /proc/PID/status, such as VmRSS."""
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split(f"{field}:")[1].split()[0]) * 1024 / 1e6

    def peak_megabytes(self) -> float:
        """Returns the peak resident memory."""
        return self.megabytes("VmHWM")


class Store:
    """The servers of one cluster. `apis` lists the values of `mokv bench --api` that it serves."""

    def __init__(self, name: str, apis: list[str], servers: list[Server]) -> None:
        self.name, self.apis, self.servers = name, apis, servers

    def close(self) -> None:
        """Kills all servers."""
        for server in self.servers:
            server.kill()

    def leader(self, seconds: float = 300) -> Server:
        """Waits until all servers are up, and returns the leader."""
        wait_for(f"{self.name} to start", lambda: all(server.is_listening() for server in self.servers))
        if len(self.servers) == 1:
            return self.servers[0]
        return wait_for(f"a leader of {self.name}", lambda: next(filter(Server.is_leader, self.servers), None), seconds)

    def followers(self) -> list[Server]:
        """Returns all servers except the leader."""
        leader = self.leader()
        return [server for server in self.servers if server is not leader]

    def cpu_seconds(self) -> float:
        """Returns the CPU time that all servers have used so far."""
        return sum(server.cpu_seconds() for server in self.servers)


def in_turns(stores: list[Store], rounds: int) -> Iterator[tuple[int, Store]]:
    """Yields each store in each round, with the round's number. The order rotates, so that no store is always first."""
    for turn in range(rounds):
        first = turn % len(stores)
        yield from ((turn, store) for store in stores[first:] + stores[:first])


def encoded(text: str) -> str:
    """Encodes a key or value for etcd's JSON API."""
    return base64.b64encode(text.encode()).decode()


def start_mokv(
    binary: Path, name: str, work: Path, hosts: list[Host], flags: Sequence[str] = (), *, has_redis: bool = False
) -> Store:
    """Starts a mökv cluster with default settings, apart from `flags`. Each running cluster needs its own name."""
    nodes = [Node(work, reserve_ports(f"mokv {name}"), number, host.address) for number, host in enumerate(hosts)]
    servers = []
    for node, host in zip(nodes, hosts, strict=True):
        command = node.command(binary, nodes, f"--bootstrap-expect={len(hosts)}", *flags)
        command += [f"--advertise-addr={host.name}"] if host.name else []
        command += [f"--redis-port={node.rpc + REDIS_OFFSET}"] if has_redis else []
        servers.append(Server(host, node.rpc, node.directory, command))
    return Store(name, ["etcd", "mokv"], servers)


def start_etcd(work: Path, hosts: list[Host], flags: Sequence[str] = ()) -> Store:
    """Starts an etcd cluster with a quota that the benchmarks do not reach."""
    port = reserve_ports("etcd")
    peers = [f"http://{host.name or host.address}:{port + 2 * number + 1}" for number, host in enumerate(hosts)]
    cluster = ",".join(f"e{number}={peer}" for number, peer in enumerate(peers))
    servers = []
    for number, (host, peer) in enumerate(zip(hosts, peers, strict=True)):
        url, directory = f"http://{host.address}:{port + 2 * number}", work / f"etcd-{number}"
        command = ["etcd", f"--name=e{number}", f"--data-dir={directory}", f"--initial-cluster={cluster}"]
        command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command += [f"--listen-peer-urls=http://{host.address}:{port + 2 * number + 1}"]
        command += [f"--initial-advertise-peer-urls={peer}", f"--quota-backend-bytes={8 << 30}", *flags]
        servers.append(Server(host, port + 2 * number, directory, command))
    version = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
    return Store(f"etcd {version}", ["etcd"], servers)


def start_redis(work: Path) -> Store:
    """Starts one Redis server on loopback, without replication."""
    port = reserve_ports("redis")
    host, directory = Host(), work / "redis"
    directory.mkdir()
    command = ["redis-server", "--port", str(port), "--dir", str(directory), "--save", "", "--bind", host.address]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    return Store(redis_version(), ["redis"], [Server(host, port, directory, command)])


def redis_version() -> str:
    """Returns the name and version of `redis-server`, which may be Valkey."""
    name, _, version, *_ = subprocess.check_output(["redis-server", "--version"], text=True).split()
    return f"{name} {version.removeprefix('v=')}"


def start_bench(binary: Path, endpoint: str, arguments: str) -> subprocess.Popen[str]:
    """Starts `mokv bench`."""
    command = [str(binary), "bench", "--endpoints", endpoint, "-o", "json", *arguments.split()]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def report_of(bench: subprocess.Popen[str]) -> dict[str, float]:
    """Waits for `mokv bench` and returns its report."""
    output = bench.communicate()[0]
    if bench.returncode:
        raise SystemExit(f"failed: {bench.args!r}")
    return json.loads(output)
