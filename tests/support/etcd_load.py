"""Writes continuously through etcd's API, and checks that no acknowledged write is lost."""

import base64
import contextlib
import itertools
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from etcd_cluster import Member, post, until
from harness import Workspace

# Interval between the writes of one client, in seconds.
WRITE_INTERVAL = 0.03


class Load:
    """One client for each member in use. A client writes a new key and reads it back, and never retries a call."""

    def __init__(self, work: Workspace) -> None:
        # The revision of each acknowledged write, by key in base64. A key's value equals the key.
        self.acknowledged: dict[str, str] = {}
        self.failures: list[str] = []
        self.numbers = itertools.count()
        self.writes: dict[Member, int] = {}
        self.clients: dict[Member, tuple[threading.Event, Future[None]]] = {}
        self.threads = work.enter_context(ThreadPoolExecutor(max_workers=8))
        work.callback(self.pause)

    def use(self, *members: Member) -> None:
        """Starts a client for each member once that member serves."""
        for member in members:
            member.wait_until_serving()
            self.writes[member] = 0
            stop = threading.Event()
            self.clients[member] = stop, self.threads.submit(self.write, member, stop)

    def avoid(self, *members: Member) -> None:
        """Stops the clients of these members, and waits for their pending calls."""
        clients = [self.clients.pop(member) for member in members]
        for stop, _ in clients:
            stop.set()
        for _, client in clients:
            client.result()

    def pause(self) -> None:
        """Stops all clients."""
        self.avoid(*self.clients)

    def write(self, member: Member, stop: threading.Event) -> None:
        with contextlib.closing(member.connect(timeout=20)) as connection:
            while not stop.wait(WRITE_INTERVAL):
                key = base64.b64encode(b"load/%d" % next(self.numbers)).decode()
                try:
                    self.acknowledged[key] = post(connection, "kv/put", key=key, value=key)["header"]["revision"]
                    assert post(connection, "kv/range", key=key).get("kvs"), f"{member.name} lost a write at once"
                    self.writes[member] += 1
                except OSError as error:
                    self.failures.append(f"{time.strftime('%T', time.gmtime())} {member.name}: {error}")

    def check(self) -> dict[str, str]:
        """Checks that each member in use takes writes and holds all acknowledged ones. Returns the checked writes."""
        for member, count in [(member, self.writes[member]) for member in self.clients]:
            self.wait_for_writes(member, count + 5)
        expected = self.acknowledged.copy()
        for member in self.clients:
            assert_holds(member, expected)
        return expected

    def wait_for_writes(self, member: Member, count: int) -> None:
        def is_reached() -> bool:
            member.process.assert_running()
            _, client = self.clients[member]
            if client.done():
                client.result()
            return self.writes[member] >= count

        until(f"{member.name} to take writes", is_reached)


def assert_holds(member: Member, writes: dict[str, str]) -> None:
    """Fails unless the member has each key, with its value and the revision of its write."""
    response = until(f"{member.name} to list its keys", lambda: member.call("kv/range", key="AA==", range_end="AA=="))
    held = {pair["key"]: (pair["value"], pair["mod_revision"]) for pair in response.get("kvs", [])}
    lost = [base64.b64decode(key).decode() for key, revision in writes.items() if held.get(key) != (key, revision)]
    assert not lost, f"{member.name} lost or changed {len(lost)} of {len(writes)} acknowledged writes: {lost[:5]}"
