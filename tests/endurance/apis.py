"""Reads and writes one key through each of mökv's APIs. These clients use one node, and never retry."""

import base64
import http.client
import json
from collections.abc import Callable
from typing import Any, Protocol

import grpc
import resp
from deployment import PASSWORD, USER, Deployment
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from stores import Server, encoded
from wire import field

CALL_TIMEOUT_SECONDS = 3


class ErrorResponse(Exception):
    """The node answered with an error."""


# After one of these errors, the outcome of a write counts as unknown.
FAILURES = (OSError, http.client.HTTPException, grpc.RpcError, ErrorResponse)


class Client(Protocol):
    """A connection to one node."""

    def get(self, key: str) -> str:
        """Makes a linearizable read. Returns an empty string if the key does not exist."""

    def set(self, key: str, value: str) -> None:
        """Writes the key."""

    def close(self) -> None:
        """Closes the connection."""


def field_of(message: bytes, number: int) -> bytes:
    """Returns a length-delimited field of a protobuf message. A missing field is empty."""
    fields: Any = UnknownFieldSet(Empty.FromString(message))
    return next((one.data for one in fields if one.field_number == number), b"")


class Grpc:
    """A gRPC connection with the user's certificate."""

    def __init__(self, deployment: Deployment, server: Server) -> None:
        files = [(deployment.certs / USER / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.secure_channel(server.address, grpc.ssl_channel_credentials(*files), options)

    def call(self, method: str, *texts: str) -> bytes:
        """Sends a request whose first fields are `texts`, and returns the encoded response."""
        request = b"".join(field(number, text.encode()) for number, text in enumerate(texts, 1))
        send: Any = self.channel.unary_unary(method)
        return send(request, timeout=CALL_TIMEOUT_SECONDS)

    def close(self) -> None:
        self.channel.close()


class NativeGrpc(Grpc):
    """A client of `api.KV`."""

    def get(self, key: str) -> str:
        try:
            return field_of(self.call("/api.KV/Get", key), 2).decode()
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND:
                return ""
            raise

    def set(self, key: str, value: str) -> None:
        self.call("/api.KV/Set", key, value)


class EtcdGrpc(Grpc):
    """A client of etcd's gRPC API."""

    def get(self, key: str) -> str:
        pair = field_of(self.call("/etcdserverpb.KV/Range", key), 2)
        return field_of(pair, 5).decode()

    def set(self, key: str, value: str) -> None:
        self.call("/etcdserverpb.KV/Put", key, value)


class Https:
    """An HTTPS connection with the user's certificate."""

    def __init__(self, deployment: Deployment, server: Server) -> None:
        tls = deployment.tls(USER)
        self.connection = http.client.HTTPSConnection(server.address, timeout=CALL_TIMEOUT_SECONDS, context=tls)

    def call(self, method: str, path: str, body: str = "") -> str:
        """Returns the body of the response, or an empty string for a read of a missing key."""
        self.connection.request(method, path, body.encode() or None)
        response = self.connection.getresponse()
        text = response.read().decode()
        if method == "GET" and response.status == http.HTTPStatus.NOT_FOUND:
            return ""
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ErrorResponse(text)
        return text

    def close(self) -> None:
        self.connection.close()


class NativeHttp(Https):
    """A client of `/v1/`."""

    def get(self, key: str) -> str:
        return self.call("GET", f"/v1/kv/{key}")

    def set(self, key: str, value: str) -> None:
        self.call("PUT", f"/v1/kv/{key}", value)


class EtcdGateway(Https):
    """A client of `/v3/`."""

    def get(self, key: str) -> str:
        pairs = json.loads(self.call("POST", "/v3/kv/range", json.dumps({"key": encoded(key)}))).get("kvs")
        return base64.b64decode(pairs[0]["value"]).decode() if pairs else ""

    def set(self, key: str, value: str) -> None:
        self.call("POST", "/v3/kv/put", json.dumps({"key": encoded(key), "value": encoded(value)}))


class Redis:
    """A client of Redis' protocol, which logs in with the user's password."""

    def __init__(self, deployment: Deployment, server: Server) -> None:
        self.connection = resp.Connection(server.redis_address, CALL_TIMEOUT_SECONDS, deployment.tls(None))
        self.call("AUTH", USER, PASSWORD)

    def call(self, *words: resp.Word) -> Any:
        """Sends a command and returns its reply."""
        reply = self.connection(*words)
        if isinstance(reply, resp.Error):
            raise ErrorResponse(reply.text)
        return reply

    def get(self, key: str) -> str:
        return (self.call("GET", key) or b"").decode()

    def set(self, key: str, value: str) -> None:
        self.call("SET", key, value)

    def close(self) -> None:
        self.connection.close()


class RedisScripts(Redis):
    """A Redis client that writes through a Lua script."""

    def set(self, key: str, value: str) -> None:
        self.call("EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", 1, key, value)


APIS: dict[str, Callable[[Deployment, Server], Client]] = {
    "grpc": NativeGrpc,
    "http": NativeHttp,
    "etcd-grpc": EtcdGrpc,
    "etcd-json": EtcdGateway,
    "redis": Redis,
    "redis-lua": RedisScripts,
}
