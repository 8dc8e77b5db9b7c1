"""Runs three nodes from the image with buildah, first as the chart starts them, then as compose.yaml does.

The chart's nodes find each other through DNS, and those of compose.yaml through /etc/hosts. Each node has its own
network namespace, and runs as the image's user. Use tests/pods/run to start this test.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence

import yaml
from kubernetes import NAMESPACE, RELEASE, ROOT, Api, environment, rendered
from processes import run, until

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "support"))
from name_server import NameServer

IMAGE = sys.argv[1]
BUILDAH = ["buildah", "--storage-driver", "vfs"]
USER = 65532
HOME = "/var/lib/mokv"
# The addresses exist only inside the test's network namespaces.
BRIDGE = "198.51.100.1"
ADDRESSES = [f"198.51.100.{10 + index}" for index in range(3)]
NAMES = [f"{RELEASE}-{index}" for index in range(3)]
# A name for the first node that is in the /etc/hosts of the chart's nodes, but not in DNS.
HOSTS_ONLY = "in-hosts-file"
# The containers that this test has created.
CONTAINERS: list[str] = []


def new_container() -> str:
    # Without --dns=none, buildah mounts the host's resolv.conf over the test's.
    CONTAINERS.append(run(*BUILDAH, "from", "--pull-never", "--dns=none", IMAGE).stdout.strip())
    return CONTAINERS[-1]


class Node:
    """A container with a data volume, in the network namespace of the same name."""

    def __init__(self, name: str, work: pathlib.Path, variables: dict[str, str], mounts: list[str]) -> None:
        self.name, self.log, self.volume = name, work / f"{name}.log", work / name
        self.volume.mkdir()
        os.chown(self.volume, USER, USER)
        self.container = new_container()
        self.options = ["--isolation", "chroot", "--no-hosts", "--cap-drop", "ALL"]
        for mount in [f"{self.volume}:{HOME}", *mounts]:
            self.options += ["--volume", mount]
        for variable, value in variables.items():
            self.options += ["--env", f"{variable}={value}"]

    def command(self, *arguments: str, mounts: Sequence[str] = ()) -> list[str]:
        return [
            "nsenter",
            f"--net=/run/netns/{self.name}",
            *BUILDAH,
            "run",
            *self.options,
            *(f"--volume={mount}" for mount in mounts),
            self.container,
            "--",
            *arguments,
        ]

    def run(self, *arguments: str) -> str:
        return run(*self.command(*arguments)).stdout.strip()

    def start(self, arguments: list[str]) -> None:
        with self.log.open("w") as log:
            self.process = subprocess.Popen(self.command("/mokv", *arguments), stdout=log, stderr=log)

    def voters(self) -> int:
        assert self.process.poll() is None, f"{self.name} has exited: {self.log.read_text()}"
        listed = run(*self.command("/mokv", "member", "list", "-o", "json"), check=False)
        members = json.loads(listed.stdout) if listed.returncode == 0 else []
        return sum(member["role"] in ("voter", "leader") for member in members)

    def server_pid(self) -> int:
        """Returns the ID of the mokv process, which is the last of a chain of buildah processes."""
        pid = self.process.pid
        while child := run("pgrep", "--parent", str(pid), check=False).stdout:
            pid = int(child)
        return pid

    def stop(self) -> None:
        pid = self.server_pid()
        assert pathlib.Path(f"/proc/{pid}").stat().st_uid == USER, "the node should run as the image's user"
        os.kill(pid, signal.SIGTERM)
        assert self.process.wait(timeout=60) == 0, f"{self.name}: {self.log.read_text()}"


def make_network() -> None:
    """Creates a network namespace for each node, and connects them with a bridge."""
    pathlib.Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "netns", "/run/netns")
    commands = ["link add br0 type bridge", f"address add {BRIDGE}/24 dev br0", "link set br0 up"]
    for name, address in zip(NAMES, ADDRESSES, strict=True):
        commands += [
            f"netns add {name}",
            f"link add {name} master br0 up type veth peer name eth0 netns {name}",
            f"-n {name} address add {address}/24 dev eth0",
            f"-n {name} link set eth0 up",
            f"-n {name} link set lo up",
        ]
    for command in commands:
        run("ip", *command.split())


def etc_mount(work: pathlib.Path, name: str, text: str) -> str:
    """Writes a file, and returns the mount that puts it in a container's /etc."""
    (work / name).write_text(text)
    (work / name).chmod(0o644)
    return f"{work / name}:/etc/{name}:ro"


def check_contents() -> None:
    """Checks that the image has no other files, such as shared libraries or nsswitch.conf."""
    root = pathlib.Path(run(*BUILDAH, "mount", new_container()).stdout.strip())
    files = {f"/{path.relative_to(root)}": path.stat().st_size for path in root.rglob("*") if path.is_file()}
    assert set(files) == {"/mokv", "/etc/ssl/certs/ca-certificates.crt"} and not (root / "tmp").exists(), files
    print(f"the image has {sum(files.values()) / 1e6:.1f} MB in {', '.join(sorted(files))}")


def use(what: str, nodes: list[Node]) -> None:
    """Waits for the cluster to form, then runs the commands that an operator runs in a container."""
    until("each node sees three voters", lambda: all(node.voters() == 3 for node in nodes))
    nodes[0].run("/mokv", "set", "greeting", "hello")
    assert [node.run("/mokv", "get", "greeting") for node in nodes] == ["hello"] * 3
    nodes[1].run("/mokv", "snapshot", "save", f"{HOME}/backup.snap")
    piped = run(*nodes[1].command("/mokv", "snapshot", "save", "-"), text=False).stdout
    (nodes[1].volume / "piped.snap").write_bytes(piped)
    for snapshot in ("backup.snap", "piped.snap"):
        nodes[1].run("/mokv", "snapshot", "status", f"{HOME}/{snapshot}")
    print(f"{what}: wrote and read a key, and saved snapshots", nodes[2].run("/mokv", "status"), sep="\n")
    print(nodes[2].run("/mokv", "doctor"))


def check_names(node: Node, dns: NameServer, peers: str, work: pathlib.Path) -> None:
    """Checks how a client in the image resolves names. `peers` is the name of the headless Service."""

    def get(host: str, *mounts: str) -> subprocess.CompletedProcess[str]:
        command = node.command("/mokv", "get", "greeting", f"--endpoints={host}:8400", mounts=mounts)
        return run(*command, check=False)

    def assert_resolves(host: str, *mounts: str) -> None:
        done = get(host, *mounts)
        assert done.stdout.strip() == "hello", f"{host}: exit code {done.returncode}: {done.stderr}"

    # These names need the first, the second and the third search domain, and then none.
    service = f"{RELEASE}.{NAMESPACE}"
    for host in (RELEASE, f"{NAMES[1]}.{peers}", service, f"{service}.svc", f"{service}.svc.cluster.local."):
        assert_resolves(host)
    # With ndots:5, a name with four dots is tried in the search domains first.
    assert f"{peers}.{NAMESPACE}.svc.cluster.local.cluster.local" in dns.queried, set(dns.queried)

    assert_resolves(HOSTS_ONLY)
    assert not any(name.startswith(HOSTS_ONLY) for name in dns.queried), "/etc/hosts should come before DNS"

    missing = get("missing")
    assert missing.returncode != 0 and "missing" in missing.stderr, missing
    assert "missing.cluster.local" in dns.queried, set(dns.queried)

    # A binary that obeys this file resolves nothing here, and crashes on a host that has the modules. See deploy/nss.c.
    nsswitch = etc_mount(work, "nsswitch.conf", "hosts: mdns4_minimal myhostname\n")
    for host in (RELEASE, HOSTS_ONLY):
        assert_resolves(host, nsswitch)
    print("names: resolved through /etc/hosts, DNS and search domains, whatever nsswitch.conf says")


def as_the_chart(work: pathlib.Path) -> None:
    spec = rendered("statefulset.yaml")["spec"]
    container = spec["template"]["spec"]["containers"][0]
    cluster = f"{NAMESPACE}.svc.cluster.local"
    peers = f"{spec['serviceName']}.{cluster}"
    api = Api(BRIDGE, work)
    api.replicas = 3
    pods = {f"{name}.{peers}": [address] for name, address in zip(NAMES, ADDRESSES, strict=True)}
    dns = NameServer(BRIDGE, {**pods, peers: ADDRESSES, f"{RELEASE}.{cluster}": ADDRESSES})
    mounts = [
        etc_mount(work, "hosts", f"127.0.0.1 localhost\n{ADDRESSES[0]} {HOSTS_ONLY}\n"),
        etc_mount(work, "resolv.conf", dns.resolv_conf(NAMESPACE)),
    ]
    job = rendered("create-key.yaml")["spec"]["template"]["spec"]
    (work / "job").mkdir()
    creator = Node(NAMES[0], work / "job", environment(job["containers"][0], "job", api), api.mounts(job))
    print(creator.run("/mokv", *job["containers"][0]["args"]))
    created = dict(api.secrets)
    creator.run("/mokv", *job["containers"][0]["args"])
    assert api.secrets == created, "a second run of the Job should change no Secret"
    mounts += api.mounts(spec["template"]["spec"])
    nodes = [Node(name, work, environment(container, name, api), mounts) for name in NAMES]
    for node in nodes:
        node.start(container["args"])
    use("chart", nodes)
    assert set(pods) <= set(dns.queried), f"the nodes should look each other up in DNS: {set(dns.queried)}"
    check_names(nodes[2], dns, spec["serviceName"], work)
    test = rendered("tests/write-and-read.yaml")["spec"]
    tested = run(*nodes[0].command("/mokv", *test["containers"][0]["args"], mounts=api.mounts(test)[1:]))
    print("helm test:", tested.stdout.strip())

    (work / "client").mkdir()
    client = Node(NAMES[0], work / "client", {}, [*mounts[:2], api.mount(f"{RELEASE}-client", "/client")])
    get = ["/mokv", "get", "greeting", f"--endpoints={NAMES[1]}.{peers}:8400"]
    assert client.run(*get, "--tls-dir=/client") == "hello"
    assert "only TLS" in run(*client.command(*get), check=False).stderr
    assert client.run("/mokv", "get", "greeting", "--endpoints=127.0.0.1:8400?routing=single") == "hello"
    print("a client needs the clients' Secret, except on the pod's loopback address")

    hook = container["lifecycle"]["preStop"]["exec"]["command"]
    api.replicas = 2
    for node, expected in [(nodes[2], "has left"), (nodes[1], "stays a member")]:
        said = node.run(*hook)
        assert expected in said, said
        print(f"preStop after scaling to 2: {said}")
    assert nodes[2].process.wait(timeout=60) == 0, nodes[2].log.read_text()
    for node in nodes[:2]:
        node.stop()


def as_compose(work: pathlib.Path) -> None:
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    hosts = "".join(f"{address} {name}\n" for address, name in zip(ADDRESSES, NAMES, strict=True))
    mounts = [etc_mount(work, "hosts", f"127.0.0.1 localhost\n{hosts}")]
    nodes = [Node(name, work, services[name]["environment"], mounts) for name in NAMES]
    for node in nodes:
        node.start(services[node.name]["command"])
    use("compose.yaml", nodes)
    for node in nodes:
        node.stop()


def main() -> None:
    make_network()
    try:
        check_contents()
        for scenario in (as_the_chart, as_compose):
            with tempfile.TemporaryDirectory() as work:
                scenario(pathlib.Path(work))
    finally:
        for container in CONTAINERS:
            run(*BUILDAH, "rm", container)
    print("4 passed, 0 failed")


main()
