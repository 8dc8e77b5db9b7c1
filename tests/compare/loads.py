"""The expensive requests of `hostile.py`, and the data that they run on."""

import contextlib
import dataclasses
import gzip
import http.client
import json
import socket
import time
from collections.abc import Callable

from resp import encode
from stores import REDIS_OFFSET
from wire import Connection, field, framed

SMALL_KEYS = 250_000
LARGE_KEYS = 4_000
LEASE = 77
LEASED_EVERY = 5
MIB = 1 << 20
CONNECTIONS = 16
MANY_CONNECTIONS = 3_000

Address = tuple[str, int]


@dataclasses.dataclass(frozen=True)
class Load:
    """What one connection does. `run` is repeated for as long as the load lasts."""

    name: str
    run: Callable[[Address], None]
    is_native: bool = False
    leaves_data: bool = False


def put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """Returns an etcd transaction's operation that writes a key."""
    return field(2, field(2, field(1, key) + field(2, value) + field(3, lease)))


def fill(address: Address) -> None:
    """Writes small keys under `k/`, a fifth of them with one lease, 10 kB values under `v/`, and 1 MiB to `big`."""
    connection = Connection(*address, reads=True)
    connection.call("/etcdserverpb.Lease/LeaseGrant", framed(field(1, 3600) + field(2, LEASE)))
    connection.finish()
    puts = [put(b"k/%06d" % n, b"1", 0 if n % LEASED_EVERY else LEASE) for n in range(SMALL_KEYS)]
    puts += [put(b"v/%06d" % n, b"v" * 10_000) for n in range(LARGE_KEYS)]
    for start in range(0, len(puts), 100):
        connection.call("/etcdserverpb.KV/Txn", framed(b"".join(puts[start : start + 100])))
        connection.finish(8)
    connection.call("/etcdserverpb.KV/Txn", framed(put(b"big", b"\1" * MIB)))
    connection.finish()


def add_megabytes(address: Address, count: int) -> None:
    """Writes `count` MB under `a/`, which no load reads."""
    connection = Connection(*address, reads=True)
    for megabyte in range(count):
        puts = (put(b"a/%d/%d" % (megabyte, n), b"v" * 10_000) for n in range(100))
        connection.call(TXN, framed(b"".join(puts)))
        connection.finish()


def calls(path: str, message: bytes, at_once: int = 1, *, compressed: bool = False) -> Callable[[Address], None]:
    """Makes `at_once` gRPC calls, and reads their responses."""
    body = framed(gzip.compress(message) if compressed else message, is_compressed=compressed)

    def run(address: Address) -> None:
        connection = Connection(*address, reads=True)
        with connection.socket, connection.input:
            while True:
                connection.call(path, body, encoding="gzip" if compressed else "identity")
                connection.finish(at_once - 1)

    return run


def unread(path: str, body: bytes, count: int, *, ends: bool = True, connections: int = 1) -> Callable[[Address], None]:
    """Makes `count` gRPC calls on each connection, and reads no response."""

    def run(address: Address) -> None:
        with contextlib.ExitStack() as stack:
            for _ in range(connections):
                connection = Connection(*address, reads=False)
                stack.enter_context(connection.socket)
                stack.enter_context(connection.input)
                for _ in range(count):
                    connection.call(path, body, ends=ends)
            while True:
                connection.receive()

    return run


def posts(path: str, body: str) -> Callable[[Address], None]:
    """Makes an HTTP request, and reads the response."""

    def run(address: Address) -> None:
        with contextlib.closing(http.client.HTTPConnection(*address, timeout=15)) as connection:
            connection.request("POST" if body else "GET", path, body or None, {"content-type": "application/json"})
            response = connection.getresponse()
            while response.read(MIB):
                pass

    return run


def unread_pages(path: str, count: int) -> Callable[[Address], None]:
    """Opens `count` more connections with one HTTP request each, and reads nothing."""

    def run(address: Address) -> None:
        with contextlib.ExitStack() as sockets:
            for _ in range(count):
                one = sockets.enter_context(socket.create_connection(address))
                one.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            time.sleep(60)

    return run


def repeated(request: bytes, connections: int, *, reads: bool, port_offset: int = 0) -> Callable[[Address], None]:
    """Opens its share of `connections`. Each sends `request` again and again, and reads the responses if `reads`."""

    def run(address: Address) -> None:
        with contextlib.ExitStack() as stack:
            unsent: dict[socket.socket, memoryview] = {}
            for _ in range(-(-connections // CONNECTIONS)):
                one = stack.enter_context(socket.socket())
                # A small buffer keeps the kernel from taking the responses off the node.
                one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIB if reads else 4096)
                one.connect((address[0], address[1] + port_offset))
                one.setblocking(False)
                unsent[one] = memoryview(request)
            while unsent:
                for one, rest in list(unsent.items()):
                    try:
                        with contextlib.suppress(BlockingIOError):
                            unsent[one] = rest[one.send(rest) :] or memoryview(request)
                        with contextlib.suppress(BlockingIOError):
                            while reads and one.recv(MIB):
                                pass
                    except OSError:
                        del unsent[one]
                time.sleep(0.05)

    return run


def redis(commands: bytes, connections: int, *, reads: bool = False) -> Callable[[Address], None]:
    """Sends Redis commands on many connections."""
    return repeated(commands, connections, reads=reads, port_offset=REDIS_OFFSET)


def page(method: str, path: str, body: str = "") -> bytes:
    """Returns an HTTP request."""
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def with_versions(run: Callable[[Address], None]) -> Callable[[Address], None]:
    """Keeps 100 versions of the key `big`, adds a few, and then runs a load."""

    def run_after(address: Address) -> None:
        connection = Connection(*address, reads=True)
        with connection.socket, connection.input:
            connection.call("/mokv.cluster.v1.Cluster/SetPrefix", framed(field(1, b"big") + field(4, 100)))
            connection.finish()
            # The values must differ, because a value that is repeated or put back adds no copy.
            for byte in (b"\2", b"\3", b"\4", b"\1"):
                connection.call("/etcdserverpb.KV/Txn", framed(put(b"big", byte * MIB)))
                connection.finish()
        run(address)

    return run_after


def read_in_sessions(address: Address) -> None:
    """Opens one session after another, and leaves a result of 1 MiB in each."""
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=15)) as connection:
        connection.request("POST", "/v1/sessions")
        number = {"client_id": json.load(connection.getresponse()).get("client_id"), "sequence": 1}
        txn = {"then": [{"get": {"key": "big"}}], "request_id": number | {"first_unanswered": 1}}
        connection.request("POST", "/v1/txn", json.dumps(txn), {"content-type": "application/json"})
        connection.getresponse().read()


def pipeline(operation: bytes, count: int) -> bytes:
    """Returns a pipeline message that repeats an unordered operation."""
    return field(1, operation + field(14, 1)) * count


RANGE, TXN, PIPELINE = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/api.KV/Pipeline"
SMALL, LARGE = field(1, b"k/") + field(2, b"k0"), field(1, b"v/") + field(2, b"v0")
SOME = field(1, b"k/") + field(2, b"k/09")
BY_AGE = field(5, 2) + field(6, 3)
EMPTY_OPERATIONS = b"\x12\0" * (MIB // 2)
EMPTY_JSON = "{}," * (MIB // 3) + "{}"
# Two transactions, as operations of a pipeline.
LIST = field(8, field(2, field(5, field(1, b"k/"))))
MANY_GETS = field(8, field(2, field(4, field(1, b"v/000001"))) * 128)


def many_pipelines(operation: bytes, count: int) -> Callable[[Address], None]:
    """Sends an operation `count` times on each of many connections, and reads no response."""
    return unread(PIPELINE, framed(pipeline(operation, count)), 1, connections=MANY_CONNECTIONS // CONNECTIONS)


def compare(end: bytes) -> bytes:
    """Returns an etcd comparison that holds for every key from `k/` to `end`."""
    return field(1, field(1, 1) + field(3, b"k/") + field(4, 0) + field(64, end))


def of_connections(count: int) -> list[Load]:
    """Returns the loads that run with few and with many connections."""
    renew = page("POST", "/v3/kv/put", '{"key":"Ymln","ignore_value":true}')
    history = page("GET", "/v1/history/big?values=1")
    long_reply = encode("EVAL", "return string.rep('x', 500000)", 0)
    of_redis = {
        "KEYS of 250,000 keys, never read": redis(encode("KEYS", "k/*"), count),
        "small reads and writes, 1,000 at once": redis(b"GET a\r\nINCR n\r\n" * 500, count, reads=True),
        "small reads, never read": redis(b"GET v/000001\r\n" * 1000, count),
        "MGET of 100,000 keys": redis(encode("MGET", *["a"] * 100_000), count, reads=True),
        "SET of 1 MiB": redis(encode("SET", "big", b"\1" * MIB), count, reads=True),
        "a script that returns 500 kB, never read": redis(long_reply, count),
    }
    of_versions = {
        "renewals of a value of 1 MiB that has kept versions": repeated(renew, count, reads=True),
        "/v1/history of kept versions": repeated(history, count, reads=True),
        "/v1/history of kept versions, never read": repeated(history, count, reads=False),
    }
    on = "" if count == CONNECTIONS else f", on {count:,} connections"
    loads = [Load(f"Redis: {name}{on}", run, is_native=True) for name, run in of_redis.items()]
    return loads + [
        Load(name + on, with_versions(run), is_native=True, leaves_data=True) for name, run in of_versions.items()
    ]


LOADS = [
    Load("Range of 40 MB", calls(RANGE, LARGE, 2)),
    Load("Range of 40 MB, as JSON", posts("/v3/kv/range", '{"key":"di8=","range_end":"djA="}')),
    Load("Range of 250,000 keys, as JSON", posts("/v3/kv/range", '{"key":"ay8=","range_end":"azA="}')),
    Load("Range of 40 MB, never read", unread(RANGE, framed(LARGE), 20)),
    Load("Range of 90,000 keys, sorted", calls(RANGE, SOME + BY_AGE, 2)),
    Load("Range at an old revision", calls(RANGE, SMALL + field(4, 1000), 2)),
    Load("counts of 250,000 keys, 200 at once", calls(RANGE, SMALL + field(9, 1), 200)),
    Load("a value of 1 MiB, 2,000 times, never read", unread(RANGE, framed(field(1, b"big")), 2000)),
    Load("small reads, 4,000 at once", calls(RANGE, field(1, b"k/000001"), 4000)),
    Load("Put of 1 MiB, 8 at once", calls("/etcdserverpb.KV/Put", field(1, b"big") + field(2, b"\1" * MIB), 8)),
    Load("Put of 1 MiB, never finished", unread("/etcdserverpb.KV/Put", framed(b"\0" * MIB)[:-1], 50, ends=False)),
    Load("Txn of 128 comparisons of 250,000 keys", calls(TXN, compare(b"k0") * 128 + put(b"x", b""), 4)),
    Load("Txn that compares 90,000 keys", calls(TXN, compare(b"k/09") + put(b"x", b""), 4)),
    Load(
        "Txn that returns 45,000 keys",
        calls(TXN, field(2, field(1, field(1, b"k/") + field(2, b"k/045"))) + put(b"x", b""), 4),
    ),
    Load("Txn of 128 reads at an old revision", calls(TXN, field(2, field(1, SMALL + field(4, 1000))) * 128)),
    Load("Txn of 500,000 empty operations", calls(TXN, EMPTY_OPERATIONS, 4)),
    Load("the same, compressed", calls(TXN, EMPTY_OPERATIONS, 4, compressed=True)),
    Load("the same, as JSON", posts("/v3/kv/txn", f'{{"success":[{EMPTY_JSON}]}}')),
    Load("the 50,000 keys of a lease", calls("/etcdserverpb.Lease/LeaseTimeToLive", field(1, LEASE) + field(2, 1), 4)),
    Load("the leader of an election with 250,000 keys", calls("/v3electionpb.Election/Leader", field(1, b"k"), 4)),
    Load("HashKV", calls("/etcdserverpb.Maintenance/HashKV", b"", 4)),
    Load(
        "20,000 watches of all keys, never read",
        unread("/etcdserverpb.Watch/Watch", framed(field(1, field(1, b"\0") + field(2, b"\0"))) * 200, 100, ends=False),
    ),
    Load("List of 40 MB, never read", unread("/api.KV/List", framed(field(1, b"v/")), 200), is_native=True),
    Load("Pipeline of 500,000 empty operations", calls(PIPELINE, b"\n\0" * (MIB // 2)), is_native=True),
    Load("Pipeline of 4,000 counts", calls(PIPELINE, pipeline(field(9, field(1, b"k/")), 4000)), is_native=True),
    Load("Pipeline of 4,000 lists, never read", unread(PIPELINE, framed(pipeline(LIST, 4000)), 4), is_native=True),
    Load("6,400 pipelines, never read", unread(PIPELINE, framed(pipeline(LIST, 30)) * 30, 400), is_native=True),
    Load("Pipelines of lists, never read, on 3,000 connections", many_pipelines(LIST, 1000), is_native=True),
    Load("Pipelines of large Txns, never read, on 3,000 connections", many_pipelines(MANY_GETS, 20), is_native=True),
    Load(
        "6,400 keep-alive streams, never read",
        unread("/etcdserverpb.Lease/LeaseKeepAlive", framed(field(1, LEASE)) * 2000, 400),
    ),
    Load(
        "listing watches as JSON, never read", unread_pages("/v1/watch?prefix=k/&list=1&values=1", 10), is_native=True
    ),
    Load("/v1/txn of 350,000 empty operations", posts("/v1/txn", f'{{"then":[{EMPTY_JSON}]}}'), is_native=True),
    Load("a result of 1 MiB in each new session", read_in_sessions, is_native=True),
    Load("/v1/usage", posts("/v1/usage", ""), is_native=True),
    Load("/v1/locks", posts("/v1/locks", ""), is_native=True),
    Load("/v1/history of a large value", posts("/v1/history/big?values=1", ""), is_native=True),
    *of_connections(CONNECTIONS),
    *of_connections(MANY_CONNECTIONS),
    Load("revoking a lease of 50,000 keys", calls("/etcdserverpb.Lease/LeaseRevoke", field(1, LEASE))),
]
