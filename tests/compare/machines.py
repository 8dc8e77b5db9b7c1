"""Runs a cluster on machines whose network, disk and process can be broken one by one. Needs root."""

import argparse
import contextlib
import dataclasses
import functools
import http.client
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import network
from stores import Server, Store, encoded, start_etcd, start_mokv

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from harness import Workspace, wait_for
from name_server import NameServer

# The sync delay that stands for a hung disk.
HANG = -1
# strace cannot block a call for ever, so a hung sync takes this long.
STRACE_HANG_MS = 600_000
# Timeout for a cluster without faults to agree on a leader and to serve on every node.
RECOVERY_TIMEOUT_SECONDS = 60
# Time for a new cluster to finish its start-up work, such as enabling features.
SETTLE_SECONDS = 3
# A node that is upgraded is killed if it has not stopped after this time. A hung disk can keep it from stopping.
STOP_TIMEOUT_SECONDS = 3
# The errors of a call that got no answer, or an error as its answer.
CALL_ERRORS = (OSError, ValueError, http.client.HTTPException)
# The command prefix that runs a program in a new session, because Linux shares the processor between sessions. Ctrl-C
# does not reach that session, so the program is killed when this process ends.
OWN_SESSION = ("setsid", "setpriv", "--pdeathsig=KILL")

FIREWALL = """
add table ip faults
add chain ip faults incoming { type filter hook input priority 0; }
add chain ip faults outgoing { type filter hook output priority 0; }
"""


class Machine:
    """One server with its firewall and its disk. `delay_file` is read by slow_disk.c, if the server has loaded it."""

    def __init__(self, server: Server, host: network.Host, peer_port: int, delay_file: Path) -> None:
        self.server, self.host, self.peer_port, self.delay_file = server, host, peer_port, delay_file
        self.name = server.directory.name
        self.strace: subprocess.Popen[bytes] | None = None
        self.is_killed = False
        self.is_dropping = False
        self.nft(FIREWALL)

    def nft(self, commands: str) -> None:
        """Changes the firewall."""
        subprocess.run([*self.host.enter, "nft", commands], check=True)

    def drop(self, senders: Sequence["Machine"], match: str = "") -> None:
        """Drops the packets from `senders` that match an nftables expression."""
        addresses = ", ".join(sender.host.address for sender in senders)
        self.nft(f"add rule ip faults incoming ip saddr {{ {addresses} }} {match} drop")
        self.is_dropping = True

    def unplug(self) -> None:
        """Drops all packets in both directions, including those of clients."""
        self.nft("add rule ip faults incoming drop; add rule ip faults outgoing drop")
        self.is_dropping = True

    def reconnect(self) -> None:
        """Stops dropping packets."""
        # Running nft takes tens of milliseconds, which would distort the rhythm of a fault that only pauses.
        if self.is_dropping:
            self.nft("flush table ip faults")
            self.is_dropping = False

    def delay_syncs(self, milliseconds: int) -> None:
        """Sets the delay of each sync. `HANG` blocks syncs until the delay is set again."""
        # Write in place, because the server has mapped the file.
        with self.delay_file.open("r+b") as file:
            file.write(struct.pack("i", milliseconds))
        if self.strace:
            self.strace.kill()
            self.strace.wait()
            self.strace = None
        pid = self.server.process.pid
        # Go programs and static binaries do not load the library.
        if milliseconds and str(self.delay_file) not in Path(f"/proc/{pid}/maps").read_text():
            delay = STRACE_HANG_MS if milliseconds == HANG else milliseconds
            calls = ["--trace=fsync,fdatasync", f"--inject=fsync,fdatasync:delay_enter={delay}ms"]
            self.strace = subprocess.Popen(["strace", "-fqq", "--output=/dev/null", f"--attach={pid}", *calls])

    def pause(self) -> None:
        """Suspends the server."""
        self.server.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Lets a suspended server run again."""
        self.server.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kills the server. `repair` starts it again."""
        self.server.kill()
        self.is_killed = True

    def repair(self) -> None:
        """Ends all faults. Fails if the server has exited by itself."""
        self.reconnect()
        self.delay_syncs(0)
        self.resume()
        if self.is_killed:
            self.server.start()
            self.is_killed = False
        self.server.assert_running()

    def upgrade(self, old: Path, new: Path) -> None:
        """Restarts the server with another binary. Faults of the network and the disk stay in place."""
        if not self.is_killed:
            self.server.assert_running()
        self.server.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.server.process.wait(STOP_TIMEOUT_SECONDS)
        self.server.kill()
        self.server.command = [str(new) if word == str(old) else word for word in self.server.command]
        self.server.start()
        self.is_killed = False

    def call(self, path: str, request: dict[str, Any], timeout: float = 1) -> Any:
        """Calls etcd's JSON API. Returns `None` if the call fails."""
        try:
            return self.server.call(path, request, timeout)
        except CALL_ERRORS:
            return None

    def status(self) -> dict[str, Any]:
        """Returns the server's status in etcd's format, or nothing if the server does not answer."""
        return self.call("maintenance/status", {}) or {}


@dataclasses.dataclass
class Cluster:
    """The machines of one store."""

    name: str
    machines: list[Machine]
    work: Workspace
    # The server for the machines' host names, if they use any.
    name_server: NameServer | None = None

    def leader_first(self) -> list[Machine]:
        """Waits until all nodes serve reads and name the same leader. Returns the leader, then the followers."""

        def ordered() -> list[Machine] | None:
            for machine in self.machines:
                machine.server.assert_running()
            if not all(machine.call("kv/range", {"key": encoded("ready")}) for machine in self.machines):
                return None
            statuses = {machine: machine.status() for machine in self.machines}
            leaders = [machine for machine, status in statuses.items() if is_leading(status)]
            if len(leaders) != 1 or len({status.get("leader") for status in statuses.values()}) != 1:
                return None
            return leaders + [machine for machine in self.machines if machine not in leaders]

        return wait_for(f"every node of {self.name} to serve", ordered, RECOVERY_TIMEOUT_SECONDS, interval=0.1)

    def repair(self) -> None:
        """Ends all faults."""
        if self.name_server:
            self.name_server.delay = 0
        for machine in self.machines:
            machine.repair()


def is_leading(status: dict[str, Any]) -> bool:
    """Returns whether a status comes from a node that considers itself the leader."""
    return "leader" in status and status["leader"] == status["header"]["member_id"]


def highest_term(machines: Sequence[Machine]) -> int:
    """Returns the highest term among the machines that answer."""
    return wait_for(
        "a node to report its term",
        lambda: max(int(machine.status().get("raftTerm", 0)) for machine in machines),
        RECOVERY_TIMEOUT_SECONDS,
    )


@functools.cache
def prepare_process() -> Path:
    """Gives this process its own mounts, with temporary files in memory. Returns the compiled slow_disk.c.

    The data is in memory so that the only slow syncs are the injected ones.
    """
    if missing := [tool for tool in ("ip", "nft", "strace", "setpriv", "cc") if not shutil.which(tool)]:
        raise SystemExit(f"missing {', '.join(missing)}: install a C compiler, and run tests/faults/install")
    # Exit through the `with` blocks, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    network.unshare(network.CLONE_NEWNS)
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    tempfile.tempdir = "/dev/shm"
    # `ip netns` keeps its namespaces in /run/netns. A private copy disappears even if this process is killed.
    for directory in (tempfile.tempdir, "/run/netns"):
        Path(directory).mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    library = Path(tempfile.tempdir, "slow_disk.so")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_disk.c")], check=True)
    return library


def start_cluster(
    binary: Path | None,
    flags: Sequence[str],
    logs: Path | None,
    nodes: int = 3,
    round_trip_ms: float = 0,
    *,
    has_names: bool = False,
) -> contextlib.AbstractContextManager[Cluster]:
    """Runs mökv from `binary`, or etcd from the PATH if it is `None`."""

    def start(work: Path, hosts: list[network.Host]) -> Store:
        # Pre-vote is etcd's default from 3.5 on.
        return (
            start_mokv(binary, "mökv", work, hosts, flags) if binary else start_etcd(work, hosts, ["--pre-vote=true"])
        )

    return start_machines(start, logs, nodes, round_trip_ms, is_mokv=binary is not None, has_names=has_names)


@contextlib.contextmanager
def start_machines(
    start: Callable[[Path, list[network.Host]], Store],
    logs: Path | None,
    nodes: int,
    round_trip_ms: float = 0,
    *,
    is_mokv: bool = True,
    has_names: bool = False,
) -> Iterator[Cluster]:
    """Creates the machines, and calls `start` to run a store on them. Copies the logs to `logs` at the end."""
    library = prepare_process()
    with Workspace() as work:
        if logs:
            logs.mkdir(parents=True, exist_ok=True)
            work.callback(copy_logs, work.path, logs)
        hosts = work.enter_context(network.namespaces(nodes, round_trip_ms))
        name_server = name_hosts(hosts, work) if has_names else None
        delay_files = [work.path / f"{host.address}.delay" for host in hosts]
        launchers = []
        for host, delay_file in zip(hosts, delay_files, strict=True):
            delay_file.write_bytes(struct.pack("i", 0))
            preload = ("env", f"LD_PRELOAD={library}", f"SLOW_DISK_FILE={delay_file}") if is_mokv else ()
            launchers.append(network.Host(host.address, (*host.enter, *OWN_SESSION, *preload), host.name))
        store = start(work.path, launchers)
        work.callback(store.close)
        machines = [
            Machine(server, host, server.port if is_mokv else server.port + 1, delay_file)
            for server, host, delay_file in zip(store.servers, hosts, delay_files, strict=True)
        ]
        for machine in machines:
            work.callback(machine.delay_syncs, 0)
        cluster = Cluster(store.name, machines, work, name_server)
        cluster.leader_first()
        time.sleep(SETTLE_SECONDS)
        yield cluster


def name_hosts(hosts: list[network.Host], work: Workspace) -> NameServer:
    """Gives the hosts names, and starts the name server that their programs ask."""
    for number, host in enumerate(hosts):
        host.name = f"node-{number}.kv.test"
    resolv_conf = work.path / "resolv.conf"
    resolv_conf.write_text(f"nameserver {network.CLIENT}\noptions timeout:10\n")
    subprocess.run(["mount", "--bind", resolv_conf, "/etc/resolv.conf"], check=True)
    work.callback(subprocess.run, ["umount", "/etc/resolv.conf"], check=True)
    return NameServer(network.CLIENT, {str(host.name): [host.address] for host in hosts})


def copy_logs(work: Path, target: Path) -> None:
    """Copies the logs of all processes."""
    for log in work.glob("*.log"):
        shutil.copy(log, target)


def program(path: str) -> Path:
    """Parses a command line argument that names a program."""
    if not Path(path).is_file():
        raise argparse.ArgumentTypeError(f"{path} does not exist")
    return Path(path).resolve()


def command_line(description: str | None) -> argparse.ArgumentParser:
    """Returns a parser with the arguments that all fault scripts take."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=program, help="the binary to test")
    parser.add_argument("--read-lease", help="let mökv's leader serve all reads from a lease of this length: 200ms")
    parser.add_argument("--flags", type=shlex.split, default=[], help="more flags for each mökv node: --flags='--a b'")
    parser.add_argument("--logs", type=Path, help="directory that receives the logs of the nodes")
    return parser


def node_flags(options: argparse.Namespace) -> list[str]:
    """Returns the flags of mökv's nodes that the command line asks for."""
    lease = [f"--read-lease={options.read_lease}", "--read-lease-reads=all"] if options.read_lease else []
    return lease + options.flags
