#!/usr/bin/env python3
"""Counts the acknowledged writes that a failover loses, in Redis with Sentinel and in mökv.

The same clients count and take locks on both stores. Meanwhile the primary is killed, or paused. Both stores
have three servers that sync every write to disk. Exits with an error if mökv loses a write, or if `mokv-check` finds
its history illegal. `redis-server` is taken from the PATH.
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
from pathlib import Path
from typing import Any, Protocol

import resp
from network import Host
from page import publish, table
from recorder import LEGAL, Recorder
from stores import Server, Store, redis_version, reserve_ports, start_mokv, wait_for

CLIENTS = 16
# A client waits this long for a reply, like redis-py. It then asks again where the primary is.
CLIENT_TIMEOUT = 5
# Long enough for both stores to replace the primary.
PAUSE_SECONDS = 4
# All clients compete for the same lock, and move on to the next one this often.
LOCK_SECONDS = 0.02


class Cluster(Protocol):
    """A store under test."""

    store: Store

    def primary(self) -> Server:
        """Waits until the cluster has a primary, and returns it."""

    def address(self) -> str:
        """Returns where a client connects."""

    def is_whole(self) -> bool:
        """Returns whether all three servers follow the same primary."""


def ask(address: str, *words: resp.Word) -> Any:
    """Sends one command over a new connection."""
    with contextlib.closing(resp.Connection(address, CLIENT_TIMEOUT)) as connection:
        return connection(*words)


class Mokv:
    """Three mökv nodes. A client connects to any of them."""

    def __init__(self, binary: Path, work: Path) -> None:
        self.store = start_mokv(binary, "mökv", work, [Host()] * 3, has_redis=True)

    def primary(self) -> Server:
        return self.store.leader()

    def address(self) -> str:
        return random.choice(self.store.servers).redis_address

    def is_whole(self) -> bool:
        return all(ask(server.redis_address, "GET", "probe") is None for server in self.store.servers)


class Sentinel:
    """A Redis primary with two replicas and three sentinels, which replace a primary that is silent for 1 s."""

    def __init__(self, work: Path) -> None:
        def start(port: int, settings: str, *flags: str) -> Server:
            directory = work / f"redis-{port}"
            directory.mkdir()
            file = directory / "redis.conf"
            file.write_text(f"port {port}\nbind 127.0.0.1\ndir {directory}\n{settings}")
            return Server(Host(), port, directory, ["redis-server", str(file), *flags])

        first = reserve_ports("sentinel")
        durable = 'save ""\nappendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n'
        self.servers = [start(first + n, durable + (f"replicaof 127.0.0.1 {first}\n" if n else "")) for n in range(3)]
        watching = f"sentinel monitor main 127.0.0.1 {first} 2\nsentinel down-after-milliseconds main 1000\n"
        watching += "sentinel failover-timeout main 3000\n"
        self.sentinels = [start(first + 10 + n, watching, "--sentinel") for n in range(3)]
        self.store = Store(f"{redis_version()} with Sentinel", [], self.servers + self.sentinels)

    def primary(self) -> Server:
        address = self.address()
        return next(server for server in self.servers if server.address == address)

    def address(self) -> str:
        return b":".join(
            ask(random.choice(self.sentinels).address, "SENTINEL", "get-master-addr-by-name", "main")
        ).decode()

    def is_whole(self) -> bool:
        def knows_all(sentinel: Server) -> bool:
            replicas = ask(sentinel.address, "SENTINEL", "replicas", "main")
            others = ask(sentinel.address, "SENTINEL", "sentinels", "main")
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
        self.locks: dict[str, list[str]] = collections.defaultdict(list)
        self.threads = [threading.Thread(target=self.run, args=(number,), daemon=True) for number in range(CLIENTS)]
        for thread in self.threads:
            thread.start()

    def run(self, client: int) -> None:
        """Makes calls until the end. After an error, connects again."""
        while not self.stop.wait(0.05):
            with (
                contextlib.suppress(OSError),
                contextlib.closing(resp.Connection(self.cluster.address(), CLIENT_TIMEOUT)) as connection,
            ):
                while not self.stop.is_set():
                    self.counts.append(self.call(connection, client, {"op": "increment", "key": "count", "delta": 1}))
                    lock, token = f"lock:{int(time.monotonic() / LOCK_SECONDS)}", f"token-{next(self.ids)}"
                    if self.call(connection, client, {"op": "set", "key": lock, "value": token}):
                        self.locks[lock].append(token)

    def call(self, connection: resp.Connection, client: int, op: dict[str, Any]) -> Any:
        """Makes a call and records it. Raises `OSError` if it fails."""
        words = {"increment": ["INCR", op["key"]], "get": ["GET", op["key"]]}.get(op["op"])
        with self.recorder.call(client, op) as call:
            reply = connection(*words or ["SET", op["key"], op["value"], "NX", "EX", 3600])
            call.result = outcome(op, reply)
        if isinstance(reply, resp.Error):
            raise ConnectionError(reply.text)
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
        with contextlib.closing(resp.Connection(self.cluster.address())) as connection:
            reads = [
                {"op": "get", "key": key, "read": {"consistency": "linearizable", "min_revision": 0}}
                for key in ["count", *self.locks]
            ]
            stored = {read["key"]: self.call(connection, 0, read) for read in reads}
        # If two clients were told the same number, one of the increments is lost.
        kept = len({count for count in self.counts if count <= int(stored["count"])})
        held = [token.encode() == stored[lock] for lock, tokens in self.locks.items() for token in tokens]
        return [len(self.counts), len(self.counts) - kept, len(held), held.count(False)]


def outcome(op: dict[str, Any], reply: Any) -> dict[str, Any]:
    """Converts a reply for `mokv-check`. Redis' protocol has no revisions, so they are 0."""
    if isinstance(reply, resp.Error):
        return {"outcome": "unknown" if reply.text.startswith("OUTCOME_UNKNOWN") else "failed", "reason": reply.text}
    answer: dict[str, Any] = {"answer": op["op"], "revision": 0}
    history = {"create_revision": 0, "version": 0}
    if op["op"] == "get":
        answer["pair"] = reply and {"key": op["key"], "value": reply.decode(), "mod_revision": 0, **history}
    elif reply is None:
        return {"outcome": "failed", "reason": "the lock is taken"}
    else:
        answer |= history | ({"value": reply} if op["op"] == "increment" else {})
    return {"outcome": "ok", "answer": answer}


def disturb(cluster: Cluster, rounds: int, kills: bool) -> Clients:
    """Starts the clients, and kills or pauses the primary `rounds` times."""
    wait_for(f"{cluster.store.name} to start", cluster.is_whole)
    clients = Clients(cluster)
    for _ in range(rounds):
        clients.progress()
        primary = cluster.primary()
        primary.process.send_signal(signal.SIGKILL if kills else signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS)
        if kills:
            primary.kill()
            primary.start()
        else:
            primary.process.send_signal(signal.SIGCONT)
        wait_for(f"{cluster.store.name} to recover", cluster.is_whole)
    clients.progress()
    return clients


def main() -> None:
    """Parses the command line and runs both stores."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to test; mokv-check must be beside it")
    parser.add_argument("--rounds", type=int, default=3, help="how often the primary fails in each run (3)")
    parser.add_argument("--write", type=Path, help="page whose table is replaced: docs/redis.md")
    options = parser.parse_args()
    rows, has_passed = [], True
    for kills, is_mokv in itertools.product([True, False], [False, True]):
        with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
            cluster: Cluster = Mokv(options.mokv, Path(work)) if is_mokv else Sentinel(Path(work))
            with contextlib.closing(cluster.store):
                clients = disturb(cluster, options.rounds, kills)
                figures = clients.finish()
        rows.append(
            [f"{'killed' if kills else 'paused'}: {cluster.store.name}", *(f"{figure:,}" for figure in figures)]
        )
        if is_mokv:
            print(f"mokv-check ({rows[-1][0]}):", flush=True)
            verdict = clients.recorder.check(options.mokv.with_name("mokv-check"), "--without-revisions")
            has_passed &= verdict == LEGAL and not figures[1] and not figures[3]
    head = ["the primary is", "acknowledged increments", "lost", "locks granted", "lost or granted twice"]
    publish(table(head, rows), options.write, "lost writes")
    if not has_passed:
        raise SystemExit("mökv failed the test")


if __name__ == "__main__":
    main()
