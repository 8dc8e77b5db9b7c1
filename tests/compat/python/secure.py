"""Tests TLS against third-party clients: openssl, curl, and gRPC's C library with and without a client certificate.

usage: secure.py PATH-TO-MOKV
"""

import pathlib
import subprocess
import sys

import grpc
import original_pb2 as api
import original_pb2_grpc
from harness import Workspace


def call(address: str, credentials: grpc.ChannelCredentials) -> bytes:
    with grpc.secure_channel(address, credentials) as channel:
        kv = original_pb2_grpc.KVStub(channel)
        assert kv.Set(api.SetRequest(key="greeting", value=b"hello"), timeout=10).ok
        return kv.Get(api.GetRequest(key="greeting"), timeout=10).value


def play(ready: dict, certs: pathlib.Path) -> None:
    address, metrics = ready["nodes"][0]["rpc_addr"], ready["nodes"][0]["metrics_addr"]
    authority, own = (certs / "ca.crt").read_bytes(), certs / "dev"
    key, certificate = (own / "tls.key").read_bytes(), (own / "tls.crt").read_bytes()
    assert call(address, grpc.ssl_channel_credentials(authority, key, certificate)) == b"hello"
    try:
        call(address, grpc.ssl_channel_credentials(authority))
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.UNAUTHENTICATED, error
        assert "you sent no certificate" in error.details(), error.details()
    else:
        raise AssertionError("a client without a certificate was let in")
    print("Python: a client with a certificate is served, one without is told what it lacks")

    chain = subprocess.run(
        ["openssl", "s_client", "-connect", address, "-CAfile", str(certs / "ca.crt"), "-alpn", "h2"],
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Verify return code: 0 (ok)" in chain.stdout, chain.stdout + chain.stderr
    assert "ALPN protocol: h2" in chain.stdout, chain.stdout
    print("openssl s_client accepts the chain")

    health = subprocess.run(["curl", "-sSf", f"http://{metrics}/readyz"], capture_output=True, text=True, check=True)
    print(f"curl reads the health page: {health.stdout.strip()}")


def main() -> None:
    with Workspace() as work:
        play(work.start_cluster(sys.argv[1], "secure", "--secure", "--nodes=1"), work.path / "secure/certs")


main()
