#!/usr/bin/env python3
"""Tests clusters with host names, IPv6 and certificates from OpenSSL, each in a network namespace of its own.

usage: tests/network/real_network.py PATH-TO-MOKV [PART...]
"""

import json
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

from harness import Process, Workspace, wait_for
from name_server import DEAD, NameServer
from namespaces import namespace_workspace, run_in_namespaces

NODES = range(3)
ADDRESSES = [f"fd77::{10 + number}" for number in NODES]
NAMES = [f"n{number}.kv.test" for number in NODES]
TIMEOUT_SECONDS = 60


class Network:
    """A network without IPv4, and its name server."""

    def __init__(self, binary: str, work: Workspace) -> None:
        self.binary, self.work = binary, work
        self.run("ip address delete 127.0.0.1/8 dev lo")
        for address in ADDRESSES:
            self.run(f"ip address add {address}/64 dev lo nodad")
        self.dns = NameServer("::1", {name: [address] for name, address in zip(NAMES, ADDRESSES, strict=True)})
        # A lookup outlasts every wait of the test, so nothing passes by waiting for one.
        (work.path / "resolv.conf").write_text("nameserver ::1\noptions timeout:30 attempts:5\n")
        self.run("mount --bind resolv.conf /etc/resolv.conf")
        self.run("openssl rand -base64 -out gossip.key 32")

    def run(self, command: str) -> None:
        subprocess.run(command.split(), cwd=self.work.path, check=True, capture_output=True)

    def mokv(self, command: str) -> subprocess.CompletedProcess[str]:
        words = [self.binary, *command.split()]
        return subprocess.run(words, cwd=self.work.path, capture_output=True, text=True, check=False)

    def start(self, number: int, command: str, env: dict[str, str] | None = None) -> Process:
        words = ["env", "-C", str(self.work.path), self.binary, *command.split(), f"--data-dir=n{number}"]
        return self.work.start(f"n{number}", words, env)

    def serve(self, number: int, flags: str) -> Process:
        return self.start(
            number,
            f"serve --node-name=n{number} --bind-addr=[{ADDRESSES[number]}]:8401 --advertise-addr={NAMES[number]} "
            f"--bootstrap-expect=3 --retry-join={':8401,'.join(NAMES)}:8401 {flags}",
        )

    def wait_for_write(self, number: int, tls: str, port: int = 8400) -> None:
        command = f"set k v --endpoints=[{ADDRESSES[number]}]:{port}?routing=single --timeout=2s {tls}"
        wait_for(f"a write at n{number}", lambda: self.mokv(command).returncode == 0, TIMEOUT_SECONDS)

    def wait_for_saved_addresses(self) -> None:
        files = [self.work.path / f"n{number}/addresses" for number in NODES]
        wait_for("saved addresses", lambda: all(name in file.read_text() for name in NAMES for file in files))

    def doctor(self, number: int, tls: str) -> dict[str, Any]:
        return json.loads(self.mokv(f"doctor -ojson --endpoints=[{ADDRESSES[number]}]:8400 {tls}").stdout or "{}")

    def findings(self, number: int, tls: str, kind: str) -> list[dict[str, Any]]:
        return [finding for finding in self.doctor(number, tls).get("findings", []) if finding["kind"] == kind]

    def wait_for_finding(self, number: int, tls: str, kind: str, text: str) -> None:
        wait_for(f"doctor to say {text!r}", lambda: text in str(self.findings(number, tls, kind)), TIMEOUT_SECONDS)

    def certificate(self, name: str, options: str = "", days_ago: int = 0) -> None:
        """Creates NAME.crt and NAME.key for 90 days. Without options, it is self-signed and marked as a CA."""
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        files = f"-keyout {name}.key -out {name}.crt"
        self.run(f"faketime -f -{days_ago}d openssl req -x509 {key} {files} -days 90 -subj /CN={name} {options}")


def survive_without_dns(network: Network, nodes: list[Process], tls: str, port: int) -> None:
    """Kills the name server, and then each node in turn and all at once."""
    for number in NODES:
        network.wait_for_write(number, tls, port)
    network.wait_for_saved_addresses()
    network.dns.delay = DEAD
    for number, node in enumerate(nodes):
        node.kill()
        network.wait_for_write((number + 1) % 3, tls, port)
        node.start()
        network.wait_for_write(number, tls, port)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    for number in NODES:
        network.wait_for_write(number, tls, port)


def gossip(network: Network) -> None:
    tls = "--cluster-key-file=cluster.key"
    network.mokv("cert create-key cluster.key").check_returncode()
    survive_without_dns(network, [network.serve(number, tls) for number in NODES], tls, 8400)
    network.wait_for_finding(0, tls, "dns", f"n1: the lookup of {NAMES[2]} has had no answer")
    assert not network.findings(0, tls, "large_packets")


def slow_command(network: Network) -> None:
    """A command waits for a lookup that takes longer than its timeouts for connecting and for a silent node."""
    network.start(0, f"serve --bootstrap --insecure --bind-addr=[::]:8401 --advertise-addr={ADDRESSES[0]}")
    network.wait_for_write(0, "")
    network.dns.delay = 5
    for command in ("status", "set a b"):
        ended = network.mokv(f"{command} --endpoints={NAMES[0]}:8400,{NAMES[1]}:8400 --timeout=60s")
        assert ended.returncode == 0, ended


def etcd_flags(network: Network) -> None:
    """One self-signed certificate serves as everyone's certificate and CA, and `0.0.0.0` covers IPv6."""
    network.certificate("store", f"-addext subjectAltName=DNS:*.kv.test,IP:{',IP:'.join(ADDRESSES)}")
    files = "--{0}cert-file=store.crt --{0}key-file=store.key --{0}trusted-ca-file=store.crt --{0}client-cert-auth"
    cluster = ",".join(f"n{number}=https://{NAMES[number]}:238{number}" for number in NODES)
    nodes = [
        network.start(
            number,
            f"etcd --name=n{number} --initial-cluster={cluster} --listen-peer-urls=https://0.0.0.0:238{number} "
            f"--listen-client-urls=https://[{ADDRESSES[number]}]:2379 {files.format('')} {files.format('peer-')}",
        )
        for number in NODES
    ]
    survive_without_dns(network, nodes, "--cacert=store.crt --cert=store.crt --key=store.key", 2379)


def changed_ca(network: Network) -> None:
    """One node trusts only the new CA before the others have it. They get their files while they run."""
    path = network.work.path
    for ca in ("old", "new"):
        network.certificate(f"{ca}-ca")
        issued = f"-CA {ca}-ca.crt -CAkey {ca}-ca.key -addext basicConstraints=CA:false"
        network.certificate(ca, f"{issued} -addext subjectAltName=DNS:node.mokv.internal")

    def give(number: int, ca: str) -> None:
        (path / f"tls{number}").mkdir(exist_ok=True)
        for source, target in ((f"{ca}-ca.crt", "ca.crt"), (f"{ca}.crt", "tls.crt"), (f"{ca}.key", "tls.key")):
            shutil.copy(path / source, path / f"tls{number}" / target)

    for number in NODES:
        give(number, "old")
    nodes = [network.serve(number, f"--tls-dir=tls{number} --encrypt-key-file=gossip.key") for number in NODES]
    old = "--cacert=old-ca.crt --cert=old.crt --key=old.key"
    for number in NODES:
        network.wait_for_write(number, old)
    nodes[2].stop()
    give(2, "new")
    nodes[2].start()
    network.wait_for_finding(0, old, "refused", "was not issued by any CA")
    assert not network.findings(0, old, "silent_node")
    give(0, "new")
    give(1, "new")
    for number in NODES:
        network.wait_for_write(number, "--tls-dir=tls2")


def renewed(network: Network) -> None:
    """Nodes and commands share one self-signed certificate, which is replaced while the nodes run."""
    tls = "--cacert=store.crt --cert=store.crt --key=store.key"
    files = "--tls-ca-file=store.crt --tls-cert-file=store.crt --tls-key-file=store.key --encrypt-key-file=gossip.key"
    network.certificate("store", "-addext subjectAltName=DNS:node.mokv.internal")
    for number in NODES:
        network.serve(number, files)
    network.wait_for_write(0, tls)
    network.certificate("store", "-addext subjectAltName=DNS:node.mokv.internal")
    for number in NODES:
        network.wait_for_write(number, tls)


def moved(network: Network) -> None:
    """The members restart at each other's addresses, while lookups are slow enough for the old ones to be tried."""
    network.mokv("cert create-key cluster.key").check_returncode()
    tls = "--cluster-key-file=cluster.key"
    cluster = ",".join(f"n{number}=http://{NAMES[number]}:2380" for number in NODES)
    for shift in (0, 1):
        nodes = []
        for number in NODES:
            address = ADDRESSES[(number + shift) % 3]
            network.dns.records[NAMES[number]] = [address]
            urls = f"--listen-peer-urls=http://[{address}]:2380 --listen-client-urls=http://[{address}]:8400"
            flags = f"--name=n{number} --initial-cluster={cluster} --advertise-client-urls=http://{NAMES[number]}:8400"
            nodes.append(network.start(number, f"etcd {flags} {urls}", {"MOKV_CLUSTER_KEY_FILE": "cluster.key"}))
        for number in NODES:
            network.wait_for_write(number, tls)
        wait_for("doctor to reach all members", lambda: network.doctor(0, tls).get("tolerates") == 1, TIMEOUT_SECONDS)
        network.wait_for_saved_addresses()
        for node in nodes:
            node.kill()
        network.dns.delay = 0.2


def clients(network: Network) -> None:
    """Doctor names the certificates that keep clients out, and a refused client gets to present a new one."""
    network.certificate("ca")
    issued = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:false"
    network.certificate("node", f"{issued} -addext subjectAltName=DNS:node.mokv.internal")
    network.certificate("stranger")
    network.certificate("app", issued, days_ago=80)
    files = "--tls-ca-file=ca.crt --tls-cert-file=node.crt --tls-key-file=node.key --encrypt-key-file=gossip.key"
    network.start(0, f"serve --bootstrap --bind-addr=[{ADDRESSES[0]}]:8401 --redis-port=6379 {files}")
    root = "--cacert=ca.crt --cert=node.crt --key=node.key"
    network.wait_for_write(0, root)
    network.wait_for_finding(0, root, "certificate_address", f"[{ADDRESSES[0]}]:6379")
    assert not network.findings(0, root, "client_certificate")
    network.wait_for_write(0, "--cacert=ca.crt --cert=app.crt --key=app.key")
    network.wait_for_finding(0, root, "client_certificate", "app")
    network.mokv(f"get k --endpoints=[{ADDRESSES[0]}]:8400 --cacert=stranger.crt")
    network.wait_for_finding(0, root, "refused_clients", "rejected the node")

    context = ssl.create_default_context(cafile=network.work.path / "ca.crt")
    context.load_cert_chain(network.work.path / "stranger.crt", network.work.path / "stranger.key")
    with context.wrap_socket(
        socket.create_connection((ADDRESSES[0], 8400)), server_hostname="node.mokv.internal"
    ) as tls:

        def is_closed() -> bool:
            tls.sendall(b"HEAD /v1/kv/k HTTP/1.1\r\nHost: node.mokv.internal\r\n\r\n")
            response = tls.recv(1 << 16)
            assert b" 401 " in response, response
            return b"connection: close" in response

        wait_for("the refused connection to close", is_closed, TIMEOUT_SECONDS, interval=0.5)
    network.wait_for_finding(0, root, "refused_clients", "stranger")


PARTS = {part.__name__: part for part in (gossip, slow_command, etcd_flags, changed_ca, renewed, moved, clients)}


def main() -> None:
    if sys.argv[1:2] == ["--inside"]:
        output, binary = Path(sys.argv[2]), sys.argv[3]
        with namespace_workspace(output) as work:
            PARTS[output.name](Network(binary, work))
        print(f"{output.name}: ok")
    elif len(sys.argv) < 2:
        sys.exit(__doc__)
    else:
        with run_in_namespaces({name: [Path(sys.argv[1]).resolve()] for name in sys.argv[2:] or PARTS}):
            pass


if __name__ == "__main__":
    main()
