"""Holds a lock and watches a prefix on a mökv cluster, and carries on when a node dies or freezes.

usage: python lock_and_watch.py HOST:PORT,HOST:PORT,... LOCK-KEY PREFIX
"""

import math
import sys
import time
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import NoReturn, TypeVar

import grpc
import kv_pb2 as pb
from kv_pb2_grpc import KVStub

T = TypeVar("T")

CALL_TIMEOUT_SECONDS = 2
LEASE_TTL_SECONDS = 15
RENEWAL_INTERVAL_SECONDS = 2

# A frozen node keeps its connections open. A watch has no deadline, so only keepalive pings can end it.
CHANNEL_OPTIONS = [
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 2000),
    # Some versions of gRPC apply this timeout to keepalive pings instead.
    ("grpc.http2.ping_timeout_ms", 2000),
    # Keep pinging while the client sends no requests.
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this is also the timeout for connecting. The default is 20 s.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 2000),
]


class Cluster:
    """One channel for each node. Calls go to the same node until one fails."""

    def __init__(self, endpoints: list[str]) -> None:
        self.nodes = [KVStub(grpc.insecure_channel(endpoint, CHANNEL_OPTIONS)) for endpoint in endpoints]
        self.current = 0

    def retry(self, call: Callable[[KVStub], T], until: float = math.inf) -> T:
        """Tries `call` on one node after another. A failed call may have taken effect, so it must be safe to repeat."""
        while time.monotonic() < until:
            index = self.current
            try:
                return call(self.nodes[index])
            except grpc.RpcError as error:
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                    raise
            self.current = (index + 1) % len(self.nodes)
            time.sleep(0.1)
        raise TimeoutError("no node responded in time")


def hold_lock(cluster: Cluster, key: str) -> NoReturn:
    """Waits for the lock and holds it. Raises an error if the lease cannot be renewed."""
    grant = pb.GrantLeaseRequest(ttl_ms=LEASE_TTL_SECONDS * 1000)
    lease = cluster.retry(lambda kv: kv.GrantLease(grant, timeout=CALL_TIMEOUT_SECONDS)).lease_id
    renew = [pb.KeepLeaseAliveRequest(lease_id=lease)]
    acquire = pb.SetRequest(key=key, lease_id=lease, condition=pb.Condition(absent=True), return_previous=True)
    locked, until = False, math.inf
    while True:
        sent = time.monotonic()
        renewal = cluster.retry(lambda kv: next(kv.KeepLeaseAlive(iter(renew), timeout=CALL_TIMEOUT_SECONDS)), until)
        if renewal.ttl_ms == 0:
            raise RuntimeError("the lease has ended")
        # Give up with a third of the TTL left, so that the work stops before another process can get the lock.
        until = sent + LEASE_TTL_SECONDS * 2 / 3
        if not locked:
            result = cluster.retry(lambda kv: kv.Set(acquire, timeout=CALL_TIMEOUT_SECONDS), until)
            # An earlier attempt may have created the key, even though its response was lost.
            if locked := result.ok or result.previous.lease_id == lease:
                report(f"locked with fencing token {result.create_revision}")
        time.sleep(RENEWAL_INTERVAL_SECONDS)


def watch(cluster: Cluster, prefix: str) -> NoReturn:
    """Reports the pairs under the prefix, and then each change once and in order."""
    next_revision = 0  # 0 starts with a listing.

    def follow(kv: KVStub) -> None:
        nonlocal next_revision
        request = pb.WatchRequest(
            prefix=prefix, start_revision=next_revision, list_first=next_revision == 0, progress_interval_ms=1000
        )
        pairs: list[pb.GetResponse] = []
        events: list[pb.WatchEvent] = []
        for response in kv.Watch(request):
            # Collect all parts of a listing or revision, because a resumed watch would repeat the first parts.
            pairs += response.pairs
            events += response.events
            if response.more:
                continue
            if next_revision == 0:
                # A cache would replace its contents here.
                report(" ".join(["listed", *(pair.key for pair in pairs)]))
            for event in events:
                kind = "put" if event.kind == pb.WatchEvent.KIND_PUT else "delete"
                report(f"{kind} {event.pair.key} at revision {event.pair.mod_revision}")
            pairs, events = [], []
            next_revision = max(next_revision, response.revision + 1)

    while True:
        try:
            cluster.retry(follow)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise
            next_revision = 0  # The missed changes were compacted, so list again.


def report(line: str) -> None:
    """Prints a line in a single write, so that the threads do not mix their output."""
    print(f"{line}\n", end="", flush=True)


def main() -> None:
    """Runs the lock and the watch until either fails."""
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    endpoints, key, prefix = sys.argv[1:]
    cluster = Cluster(endpoints.split(","))
    failures: SimpleQueue[str] = SimpleQueue()

    def run(task: Callable[[Cluster, str], NoReturn], argument: str, message: str) -> None:
        try:
            task(cluster, argument)
        except Exception as error:  # noqa: BLE001 (any failure must end the program)
            failures.put(f"{message}: {error}")

    Thread(target=run, args=(hold_lock, key, "cannot hold the lock"), daemon=True).start()
    Thread(target=run, args=(watch, prefix, "cannot watch"), daemon=True).start()
    sys.exit(failures.get())


if __name__ == "__main__":
    main()
