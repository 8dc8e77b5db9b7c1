"""Calls every method of the original API on the leader and a follower, using several gRPC channel configurations.

usage: client.py NODES.json COMMAND...     "COMMAND kill NAME" must kill a node, and "COMMAND revive" must restart it.
"""

import json
import subprocess
import sys
from collections.abc import Callable

import failover
import grpc
import original_pb2 as api
import original_pb2_grpc
from google.protobuf import empty_pb2

KEY = "59°19'14.7\"N"

# Functions that open a channel in different ways. Each takes a list of node addresses, with the target node first.
OPEN: dict[str, Callable[[list[str]], grpc.Channel]] = {
    "one address": lambda nodes: grpc.insecure_channel(nodes[0]),
    "a list of addresses": lambda nodes: grpc.insecure_channel("ipv4:" + ",".join(nodes)),
    "gzip": lambda nodes: grpc.insecure_channel(nodes[0], compression=grpc.Compression.Gzip),
    "a socket's path as authority": lambda nodes: grpc.insecure_channel(
        nodes[0], options=[("grpc.default_authority", "/run/mokv.sock")]
    ),
}


def exercise(kv: original_pb2_grpc.KVStub, nodes: list[str], which: str) -> None:
    # Use a long, repetitive value, because gRPC skips compression if it would not shrink the message.
    value = f"Stockholm by {which}".encode() * 100 + bytes([0, 255])
    assert kv.Set(api.SetRequest(key=KEY, value=value), timeout=10).ok
    assert kv.Set(api.SetRequest(key="empty", value=b""), timeout=10).ok

    # An acknowledged write must be visible on every node immediately.
    for node in nodes:
        with grpc.insecure_channel(node) as other:
            got = original_pb2_grpc.KVStub(other).Get(api.GetRequest(key=KEY), timeout=10)
            assert (got.key, got.value) == (KEY, value), (node, got)
    got = kv.Get(api.GetRequest(key=KEY), timeout=10)
    assert (got.key, got.value) == (KEY, value), got

    pairs = {pair.key: pair.value for pair in kv.List(empty_pb2.Empty(), timeout=10)}
    assert pairs == {KEY: value, "empty": b""}, pairs

    servers = kv.GetServers(empty_pb2.Empty(), timeout=10).servers
    assert sorted(server.id for server in servers) == ["node-0", "node-1", "node-2"], servers
    assert sum(server.is_leader for server in servers) == 1, servers
    assert {server.rpc_addr for server in servers} == set(nodes), servers

    assert kv.Delete(api.DeleteRequest(key=KEY), timeout=10).ok
    assert kv.Delete(api.DeleteRequest(key=KEY), timeout=10).ok, "deleting what is not there succeeds"
    try:
        kv.Get(api.GetRequest(key=KEY), timeout=10)
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.NOT_FOUND, error
        assert error.details() == f"no value for key: {KEY}", error.details()
    else:
        raise AssertionError("a deleted key has a value")


def main() -> None:
    with open(sys.argv[1], encoding="utf-8") as file:
        addresses = [node["rpc_addr"] for node in json.load(file)["nodes"]]
    with grpc.insecure_channel(addresses[0]) as channel:
        servers = original_pb2_grpc.KVStub(channel).GetServers(empty_pb2.Empty(), timeout=10).servers
    leader = next(server for server in servers if server.is_leader)
    followers = [address for address in addresses if address != leader.rpc_addr]
    leader_first = [leader.rpc_addr, *followers]
    follower_first = [*followers, leader.rpc_addr]

    for way, open_channel in OPEN.items():
        for which, nodes in (("the leader", leader_first), ("a follower", follower_first)):
            with open_channel(nodes) as channel:
                exercise(original_pb2_grpc.KVStub(channel), nodes, f"{way}, {which}")
        print(f"Python, {way}: Get, Set, Delete, List and GetServers work on the leader and on a follower")

    # Only the channel with an address list can fail over, so connect it to the leader. Connect the other channels to
    # a follower, which stays up.
    channels = {way: open_(leader_first if "list" in way else follower_first) for way, open_ in OPEN.items()}
    command = sys.argv[2:]
    failover.play(channels, kill=lambda: subprocess.run([*command, "kill", leader.id], check=True))
    subprocess.run([*command, "revive"], check=True)


main()
