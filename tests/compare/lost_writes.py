#!/usr/bin/env python3
"""Measures what a failover costs in Redis with Sentinel and in mökv: the time without writes, and the lost writes.

The same redis-py clients, with the same Sentinel configuration, count and take locks on both stores. Meanwhile the
master is killed, paused, or cut off from the other machines. Both stores have three machines that sync every write to
disk. Exits with an error if mökv loses a write, or if `mokv-check` finds its history illegal. Needs root, redis-py, and
`redis-server` on the PATH.
"""

import argparse
import collections
import contextlib
import itertools
import random
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import redis
import resp
from network import Host, ip, namespaces
from page import publish, table
from recorder import LEGAL, Recorder
from redis.backoff import NoBackoff
from redis.retry import Retry
from stores import Server, Store, redis_version, reserve_ports, start_mokv, wait_for

CLIENTS = 16
MASTER_NAME = "mymaster"
# Timeouts of a client, in seconds.
REPLY_TIMEOUT = 2
SENTINEL_TIMEOUT = 0.5
# A client waits this long after an error.
ERROR_PAUSE = 0.02
# Long enough for both stores to replace the master, and for the clients to follow.
FAULT_SECONDS = 8
# All clients compete for the same lock, and move on to the next one this often.
LOCK_SECONDS = 0.02


class Cluster(Protocol):
    """A store under test."""

    store: Store
    sentinel_addresses: list[str]

    def primary(self) -> Server:
        """Waits until the cluster has a primary, and returns it."""

    def is_whole(self) -> bool:
        """Returns whether all three servers follow the same primary."""


def ask(address: str, *words: resp.Word) -> Any:
    """Sends one command over a new connection."""
    with contextlib.closing(resp.Connection(address, REPLY_TIMEOUT)) as connection:
        return connection(*words)


def connect(cluster: Cluster) -> redis.Redis:
    """Returns a Sentinel client. It repeats no command, so that each call has one entry in the history."""
    addresses = [(host, int(port)) for host, _, port in (at.rpartition(":") for at in cluster.sentinel_addresses)]
    sentinels = redis.Sentinel(addresses, sentinel_kwargs={"socket_timeout": SENTINEL_TIMEOUT})
    return sentinels.master_for(MASTER_NAME, socket_timeout=REPLY_TIMEOUT, retry=Retry(NoBackoff(), 0))


class Mokv:
    """Three mökv nodes, each of which is also a Sentinel."""

    def __init__(self, binary: Path, work: Path, hosts: list[Host]) -> None:
        self.store = start_mokv(binary, "mökv", work, hosts, has_redis=True)
        self.sentinel_addresses = [server.redis_address for server in self.store.servers]

    def primary(self) -> Server:
        return self.store.leader()

    def is_whole(self) -> bool:
        return all(ask(server.redis_address, "GET", "probe") is None for server in self.store.servers)


class Sentinel:
    """A Redis primary with two replicas and three sentinels, which replace a primary that is silent for 1 s."""

    def __init__(self, work: Path, hosts: list[Host]) -> None:
        def start(host: Host, port: int, settings: str, *flags: str) -> Server:
            directory = work / f"redis-{host.address}-{port}"
            directory.mkdir()
            file = directory / "redis.conf"
            file.write_text(f"port {port}\nbind {host.address}\nprotected-mode no\ndir {directory}\n{settings}")
            return Server(host, port, directory, ["redis-server", str(file), *flags])

        port = reserve_ports("sentinel")
        first = f"{hosts[0].address} {port}"
        durable = 'save ""\nappendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n'
        self.servers = [
            start(host, port, durable + (f"replicaof {first}\n" if n else "")) for n, host in enumerate(hosts)
        ]
        watching = f"sentinel monitor {MASTER_NAME} {first} 2\nsentinel down-after-milliseconds {MASTER_NAME} 1000\n"
        watching += f"sentinel failover-timeout {MASTER_NAME} 3000\n"
        self.sentinels = [start(host, port + 1, watching, "--sentinel") for host in hosts]
        self.sentinel_addresses = [sentinel.address for sentinel in self.sentinels]
        self.store = Store(f"{redis_version()} with Sentinel", [], self.servers + self.sentinels)

    def primary(self) -> Server:
        address = self.address()
        return next(server for server in self.servers if server.address == address)

    def address(self) -> str:
        return b":".join(
            ask(random.choice(self.sentinels).address, "SENTINEL", "get-master-addr-by-name", MASTER_NAME)
        ).decode()

    def is_whole(self) -> bool:
        def knows_all(sentinel: Server) -> bool:
            replicas = ask(sentinel.address, "SENTINEL", "replicas", MASTER_NAME)
            others = ask(sentinel.address, "SENTINEL", "sentinels", MASTER_NAME)
            return len(others) == 2 and [replica[replica.index(b"flags") + 1] for replica in replicas] == [b"slave"] * 2

        return ask(self.address(), "INFO", "replication").count(b"state=online") == 2 and all(
            map(knows_all, self.sentinels)
        )


class Clients:
    """The clients, and the history of their calls in the format of `mokv-check`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.stop, self.ids = cluster, threading.Event(), itertools.count(1)
        self.recorder = Recorder()
        self.counts: list[int] = []
        # The longest time between two acknowledged increments of one client, in seconds.
        self.longest_gap = 0.0
        self.locks: dict[str, list[str]] = collections.defaultdict(list)
        self.threads = [threading.Thread(target=self.run, args=(number,), daemon=True) for number in range(CLIENTS)]
        for thread in self.threads:
            thread.start()

    def run(self, client: int) -> None:
        """Makes calls until the end."""
        counted = None
        with connect(self.cluster) as kv:
            while not self.stop.is_set():
                try:
                    self.counts.append(self.call(kv, client, {"op": "increment", "key": "count", "delta": 1}))
                    now = time.monotonic()
                    self.longest_gap, counted = max(self.longest_gap, now - (counted or now)), now
                    lock, token = f"lock:{int(now / LOCK_SECONDS)}", f"token-{next(self.ids)}"
                    if self.call(kv, client, {"op": "set", "key": lock, "value": token}):
                        self.locks[lock].append(token)
                except redis.RedisError:
                    self.stop.wait(ERROR_PAUSE)

    def call(self, kv: redis.Redis, client: int, op: dict[str, Any]) -> Any:
        """Makes a call and records it. Raises `RedisError` if it fails."""
        words = {"increment": ["INCR", op["key"]], "get": ["GET", op["key"]]}.get(op["op"])
        # Connect first, so that a failure to connect is not recorded as a call with an unknown outcome.
        kv.connection_pool.release(kv.connection_pool.get_connection())
        with self.recorder.call(client, op) as call:
            try:
                reply = kv.execute_command(*words or ["SET", op["key"], op["value"], "NX", "EX", 3600])
            except redis.BusyLoadingError as error:
                call.result = {"outcome": "failed", "reason": str(error)}
                raise
            call.result = outcome(op, reply)
        return reply

    def progress(self) -> None:
        """Waits for some more acknowledged increments."""
        goal = len(self.counts) + 2000
        wait_for("the clients to make progress", lambda: len(self.counts) > goal)

    def finish(self) -> list[int]:
        """Stops the clients. Returns the acknowledged and the lost increments, and the same of the locks."""
        self.stop.set()
        for thread in self.threads:
            thread.join()
        with connect(self.cluster) as kv:
            reads = [
                {"op": "get", "key": key, "read": {"consistency": "linearizable", "min_revision": 0}}
                for key in ["count", *self.locks]
            ]
            stored = {read["key"]: self.call(kv, 0, read) for read in reads}
        # If two clients were told the same number, one of the increments is lost.
        kept = len({count for count in self.counts if count <= int(stored["count"])})
        held = [token.encode() == stored[lock] for lock, tokens in self.locks.items() for token in tokens]
        return [len(self.counts), len(self.counts) - kept, len(held), held.count(False)]


def outcome(op: dict[str, Any], reply: Any) -> dict[str, Any]:
    """Converts a reply for `mokv-check`. Redis' protocol has no revisions, so they are 0."""
    answer: dict[str, Any] = {"answer": op["op"], "revision": 0}
    history = {"create_revision": 0, "version": 0}
    if op["op"] == "get":
        answer["pair"] = reply and {"key": op["key"], "value": reply.decode(), "mod_revision": 0, **history}
    elif reply is None:
        return {"outcome": "failed", "reason": "the lock is taken"}
    else:
        answer |= history | ({"value": reply} if op["op"] == "increment" else {})
    return {"outcome": "ok", "answer": answer}


@contextlib.contextmanager
def killed(server: Server) -> Iterator[None]:
    """Kills the server, and starts it again at the end."""
    server.kill()
    yield
    server.start()


@contextlib.contextmanager
def paused(server: Server) -> Iterator[None]:
    """Suspends the server's process."""
    server.process.send_signal(signal.SIGSTOP)
    yield
    server.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def cut_off(server: Server) -> Iterator[None]:
    """Drops all packets between the server's machine and the other machines. The clients still reach it."""
    port = f"port{server.host.address.rpartition('.')[2]}"
    ip(f"link set {port} nomaster")
    yield
    ip(f"link set {port} master switch")


Fault = Callable[[Server], contextlib.AbstractContextManager[None]]
FAULTS: dict[str, Fault] = {"killed": killed, "paused": paused, "cut off": cut_off}


def disturb(cluster: Cluster, rounds: int, fault: Fault) -> Clients:
    """Starts the clients, and lets the master fail `rounds` times."""
    wait_for(f"{cluster.store.name} to start", cluster.is_whole)
    clients = Clients(cluster)
    for _ in range(rounds):
        clients.progress()
        with fault(cluster.primary()):
            time.sleep(FAULT_SECONDS)
        wait_for(f"{cluster.store.name} to recover", cluster.is_whole)
    clients.progress()
    return clients


def main() -> None:
    """Parses the command line and runs both stores."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to test; mokv-check must be beside it")
    parser.add_argument("--rounds", type=int, default=3, help="how often the master fails in each run (3)")
    parser.add_argument("--write", type=Path, help="page whose table is replaced: docs/redis.md")
    options = parser.parse_args()
    rows, has_passed = [], True
    for (name, fault), is_mokv in itertools.product(FAULTS.items(), [False, True]):
        with tempfile.TemporaryDirectory(dir="/var/tmp") as work, namespaces(3) as hosts:
            cluster: Cluster = Mokv(options.mokv, Path(work), hosts) if is_mokv else Sentinel(Path(work), hosts)
            with contextlib.closing(cluster.store):
                clients = disturb(cluster, options.rounds, fault)
                figures = clients.finish()
        rows.append([f"{name}: {cluster.store.name}", f"{clients.longest_gap:.1f}", *(f"{n:,}" for n in figures)])
        if is_mokv:
            print(f"mokv-check ({rows[-1][0]}):", flush=True)
            verdict = clients.recorder.check(options.mokv.with_name("mokv-check"), "--without-revisions")
            has_passed &= verdict == LEGAL and not figures[1] and not figures[3]
    head = [
        "the master is",
        "seconds without writes",
        "acknowledged increments",
        "lost",
        "locks granted",
        "lost or granted twice",
    ]
    publish(table(head, rows), options.write, "lost writes")
    if not has_passed:
        raise SystemExit("mökv failed the test")


if __name__ == "__main__":
    main()
