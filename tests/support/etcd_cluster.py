"""Runs a cluster under etcd's flags, whether its members are etcd or `mokv etcd`.

Members use etcd's usual ports, so each cluster needs a network namespace of its own. Needs etcdctl and OpenSSL 3.
"""

import contextlib
import dataclasses
import functools
import http.client
import json
import ssl
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness import Command, Process, Timeout, Workspace, wait_for

CLIENT_PORT = 2379
# etcd gives this error until the members have been connected for five seconds.
UNHEALTHY = "unhealthy cluster"

until = functools.partial(wait_for, seconds=60, interval=0.2)


class Refused(OSError):
    """A call or a command returned an error. This is an `OSError`, so that `wait_for` retries."""


def run(*command: str | Path) -> str:
    """Returns the output of a command. If it fails, raises `Refused` with the text after `Error:`, or all of stderr."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if result.returncode:
        raise Refused(result.stderr.rpartition("Error: ")[2].strip())
    return result.stdout


class Authority:
    """A CA that signs server, peer and client certificates alike, as kubeadm's does."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cert, self.key = self.create("ca", "etcd-ca", "-addext=keyUsage=critical,digitalSignature,keyCertSign")
        self.issue_client()

    def files(self, name: str) -> tuple[Path, Path]:
        """Returns the paths of a certificate and its key."""
        return self.directory / f"{name}.crt", self.directory / f"{name}.key"

    def create(self, name: str, common_name: str, *options: str | Path) -> tuple[Path, Path]:
        """Creates or replaces a certificate and its key. A running server never sees a partly written file."""
        cert, key = self.files("new")
        request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365"]
        run(*request, "-subj", f"/CN={common_name}", "-out", cert, "-keyout", key, *options)
        final_cert, final_key = self.files(name)
        return cert.replace(final_cert), key.replace(final_key)

    def issue(self, name: str, common_name: str, *extensions: str) -> None:
        options = [f"-addext={extension}" for extension in ("basicConstraints=critical,CA:FALSE", *extensions)]
        self.create(name, common_name, "-CA", self.cert, "-CAkey", self.key, *options)

    def issue_client(self) -> None:
        """Issues or renews the certificate that the test's clients use."""
        self.issue("client", "kube-apiserver-etcd-client", "extendedKeyUsage=clientAuth")
        context = ssl.create_default_context(cafile=self.cert)
        context.load_cert_chain(*self.files("client"))
        self.context = context

    def issue_member(self, name: str, host: str) -> None:
        """Issues or renews NAME-server and NAME-peer."""
        names = f"subjectAltName=DNS:{name},DNS:localhost,IP:{host},IP:127.0.0.1,IP:::1"
        for use in ("server", "peer"):
            self.issue(f"{name}-{use}", name, names, "extendedKeyUsage=serverAuth,clientAuth")


def post(connection: http.client.HTTPConnection, path: str, **request: object) -> dict[str, Any]:
    """Makes one call to the JSON gateway, without retries. Raises an `OSError` if it fails."""
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request).encode())
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        # The next call then reconnects.
        connection.close()
        raise ConnectionError(f"{path}: {error!r}") from error
    if response.status != 200:
        raise Refused(f"{path}: {body}")
    return json.loads(body)


@dataclasses.dataclass(eq=False)
class Member:
    """A member's flags and process. With an authority, the flags are those that kubeadm writes."""

    work: Workspace
    number: int
    authority: Authority | None
    extra_flags: Sequence[str] = ()
    env: dict[str, str] | None = None
    peer_port: int = 2380
    process: Process = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.name = f"m{self.number}"
        self.host = f"127.0.0.{10 + self.number}"
        self.scheme = "https" if self.authority else "http"
        self.client_url = f"{self.scheme}://{self.host}:{CLIENT_PORT}"
        self.directory = self.work.path / self.name
        self.initial_members = [self]
        self.is_joining = False
        if self.authority:
            self.authority.issue_member(self.name, self.host)

    @property
    def peer_url(self) -> str:
        return f"{self.scheme}://{self.host}:{self.peer_port}"

    def identity_flags(self, members: Sequence["Member"]) -> list[str]:
        """Returns the flags that the server and `snapshot restore` share."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.directory}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in members),
        ]

    def start(self, server: Command) -> None:
        """Starts the member without waiting for it."""
        flags = [*self.identity_flags(self.initial_members), *self.extra_flags]
        flags += [f"--listen-peer-urls={self.peer_url}", f"--advertise-client-urls={self.client_url}"]
        if self.is_joining:
            flags.append("--initial-cluster-state=existing")
        listeners = self.client_url
        if self.authority:
            # This address stands in for 127.0.0.1, which the members would have to share.
            local = f"127.0.1.{self.number}"
            listeners = f"https://{local}:{CLIENT_PORT},{listeners}"
            flags += [f"--listen-metrics-urls=http://{local}:2381", "--snapshot-count=10000"]
            for prefix, use in (("--", "server"), ("--peer-", "peer")):
                cert, key = self.authority.files(f"{self.name}-{use}")
                flags += [f"{prefix}cert-file={cert}", f"{prefix}key-file={key}"]
                flags += [f"{prefix}trusted-ca-file={self.authority.cert}", f"{prefix}client-cert-auth=true"]
        self.process = self.work.start(self.name, [*server, *flags, f"--listen-client-urls={listeners}"], self.env)

    def connect(self, timeout: float) -> http.client.HTTPConnection:
        if self.authority:
            return http.client.HTTPSConnection(self.host, CLIENT_PORT, timeout=timeout, context=self.authority.context)
        return http.client.HTTPConnection(self.host, CLIENT_PORT, timeout=timeout)

    def call(self, path: str, **request: object) -> dict[str, Any]:
        """Calls the JSON gateway on a new connection. Fails at once if the member has exited."""
        self.process.assert_running()
        with contextlib.closing(self.connect(timeout=5)) as connection:
            return post(connection, path, **request)

    def wait_until_serving(self, is_learner: bool = False) -> None:
        """Waits until the member answers a read. etcd's learners answer only serializable reads."""
        until(f"{self.name} to serve reads", lambda: self.call("kv/range", key="AA==", serializable=is_learner))

    def ctl(self, *arguments: str | Path, retry_on: Sequence[str] = ()) -> str:
        """Runs etcdctl against this member. Retries while the error contains one of the texts in `retry_on`."""
        flags = [f"--endpoints={self.client_url}", "--dial-timeout=20s", "--command-timeout=30s"]
        if self.authority:
            cert, key = self.authority.files("client")
            flags += [f"--cacert={self.authority.cert}", f"--cert={cert}", f"--key={key}"]
        result: str | Refused = ""

        def is_final() -> bool:
            nonlocal result
            try:
                result = run("etcdctl", *flags, *arguments)
            except Refused as error:
                result = error
                return not any(text in str(error) for text in retry_on)
            return True

        # After a timeout, the last error says more.
        with contextlib.suppress(Timeout):
            until("etcdctl", is_final, interval=0.5)
        if isinstance(result, Refused):
            raise result
        return result

    def list_members(self) -> list[dict[str, Any]]:
        """Returns this voter's member list, sorted by peer URL."""
        # etcd 3.4 lists from local state, so let a linearizable read bring that up to date.
        self.wait_until_serving()
        members = json.loads(self.ctl("member", "list", "-wjson"))["members"]
        return sorted(members, key=lambda member: member["peerURLs"])

    def id_of(self, other: "Member") -> str:
        """Returns a member's ID as etcdctl takes it."""
        ids = {member["peerURLs"][0]: member["ID"] for member in self.list_members()}
        return f"{ids[other.peer_url]:x}"

    def add(self, new: "Member", others: Sequence["Member"], *flags: str) -> dict[str, Any]:
        """Runs `member add`, and sets the new member's flags to join `others`. Returns the added member."""
        command = ["member", "add", new.name, f"--peer-urls={new.peer_url}", "-wjson", *flags]
        added = json.loads(self.ctl(*command, retry_on=[UNHEALTHY]))["member"]
        new.initial_members, new.is_joining = [*others, new], True
        # A starting etcd exits if the member that it asks has not applied the change yet.
        for other in others:
            other.wait_until_serving()
        return added

    def promote(self, learner: "Member") -> None:
        """Promotes a learner as soon as it has caught up."""
        self.ctl("member", "promote", self.id_of(learner), retry_on=["in sync with leader", UNHEALTHY])
