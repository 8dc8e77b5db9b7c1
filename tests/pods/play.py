"""Tests the lifecycle of the chart's pods by emulating the StatefulSet controller on a dedicated Docker network.

Each pod runs as a container with the arguments, environment, probes, preStop hook, security context, volume and DNS
names from the rendered manifest. The scenarios cover scaling, rolling restarts, a lost volume, killing all pods at
once, and address changes. Meanwhile, `mokv bench --check` verifies that no request fails and every counter is exact.
"""

import concurrent.futures
import json
import os
import pathlib
import shutil
import sys
import tempfile
import time

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from kubernetes import NAMESPACE, RELEASE, Api, environment, rendered
from processes import run, until

IMAGE = sys.argv[1] if len(sys.argv) > 1 else "mokv:0.1.0"
PREFIX = f"mokv-pods-{os.getpid()}"


def docker(*arguments, check=True):
    return run("docker", *arguments, check=check).stdout.strip()


class Pods:
    """Emulates the StatefulSet controller, the kubelets and cluster DNS with Docker."""

    def __init__(self, work):
        self.spec = rendered("statefulset.yaml")["spec"]
        self.pod = self.spec["template"]["spec"]
        self.container = self.pod["containers"][0]
        self.domain = f"{self.spec['serviceName']}.{NAMESPACE}.svc.cluster.local"
        self.network = f"{PREFIX}-net"
        docker("network", "create", self.network)
        config = json.loads(docker("network", "inspect", self.network))[0]["IPAM"]["Config"][0]
        self.api = Api(config["Gateway"], work)

    def create_key(self):
        """Runs the chart's Job, and prepares the `docker run` options of a client."""
        job = rendered("create-key.yaml")["spec"]["template"]["spec"]
        options = [f"--volume={mount}" for mount in self.api.mounts(job)]
        options += [
            f"--env={name}={value}" for name, value in environment(job["containers"][0], "job", self.api).items()
        ]
        print(docker("run", "--rm", "--network", self.network, *options, IMAGE, *job["containers"][0]["args"]))
        secret = self.api.mount(f"{RELEASE}-client", "/client")
        self.client = ["--network", self.network, "--volume", secret, "--env", "MOKV_TLS_DIR=/client"]

    def name(self, index):
        return f"{PREFIX}-{RELEASE}-{index}"

    def volume(self, index):
        return f"{PREFIX}-data-{index}"

    def exists(self, index):
        return docker("ps", "-aq", "--filter", f"name=^{self.name(index)}$") != ""

    def create(self, index):
        pod = f"{RELEASE}-{index}"
        if docker("volume", "ls", "-q", "--filter", f"name=^{self.volume(index)}$") == "":
            docker("volume", "create", self.volume(index))
            # Set the volume's group and permissions, as Kubernetes does for fsGroup.
            mount = docker("volume", "inspect", "--format", "{{.Mountpoint}}", self.volume(index))
            os.chown(mount, 0, self.pod["securityContext"]["fsGroup"])
            os.chmod(mount, 0o2775)
        env = environment(self.container, pod, self.api)
        user = self.pod["securityContext"]
        arguments = ["run", "--detach", "--name", self.name(index), "--hostname", pod, "--network", self.network]
        for alias in (f"{pod}.{self.domain}", self.domain):
            arguments += ["--network-alias", alias]
        arguments += ["--read-only", "--user", f"{user['runAsUser']}:{user['runAsGroup']}", "--cap-drop", "ALL"]
        arguments += ["--group-add", str(user["fsGroup"]), "--security-opt", "no-new-privileges:true"]
        arguments += ["--memory", "1g", "--volume", f"{self.volume(index)}:/var/lib/mokv"]
        arguments += [f"--volume={mount}" for mount in self.api.mounts(self.pod)]
        for name, value in env.items():
            arguments += ["--env", f"{name}={value}"]
        docker(*arguments, IMAGE, *self.container["args"])

    def address(self, index):
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return docker("inspect", "--format", template, self.name(index))

    def probe(self, index, kind):
        spec = self.container[kind]["grpc"]
        with grpc.insecure_channel(f"{self.address(index)}:{spec['port']}") as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            try:
                answer = stub.Check(health_pb2.HealthCheckRequest(service=spec["service"]), timeout=2)
            except grpc.RpcError:
                return False
            return answer.status == health_pb2.HealthCheckResponse.SERVING

    def wait_ready(self, indices):
        for index in indices:
            # Like a kubelet, restart the container if it has exited.
            def ready(index=index):
                if docker("inspect", "--format", "{{.State.Running}}", self.name(index)) != "true":
                    print(docker("logs", "--tail", "5", self.name(index), check=False))
                    docker("start", self.name(index))
                return self.probe(index, "readinessProbe")

            until(f"{RELEASE}-{index} is ready", ready)
            assert self.probe(index, "livenessProbe")

    def terminate(self, index):
        """Stops a pod like a kubelet: runs preStop, sends SIGTERM, and sends SIGKILL after the grace period."""
        grace = self.pod["terminationGracePeriodSeconds"]
        hook = self.container["lifecycle"]["preStop"]["exec"]["command"]
        said = run("docker", "exec", self.name(index), *hook, check=False)
        assert said.returncode == 0, f"{RELEASE}-{index}: preStop: {said.stdout}{said.stderr}"
        docker("stop", "--time", str(grace), self.name(index))
        code = docker("inspect", "--format", "{{.State.ExitCode}}", self.name(index))
        assert code == "0", f"{RELEASE}-{index} ended with {code}: {docker('logs', '--tail', '20', self.name(index))}"
        docker("rm", self.name(index))
        return said.stdout.strip()

    def scale(self, replicas):
        """Scales the StatefulSet. Removed nodes must leave the cluster, except when scaling to 0."""
        before = self.api.replicas
        self.api.replicas = replicas
        with concurrent.futures.ThreadPoolExecutor() as pool:
            # Terminate the pods concurrently, because the chart sets `podManagementPolicy: Parallel`.
            gone = list(pool.map(self.terminate, range(replicas, before)))
        expected = "has left" if replicas else "stays a member"
        assert all(expected in said for said in gone), gone
        for index in range(replicas, before):
            if self.spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete":
                docker("volume", "rm", self.volume(index))
        for index in range(before, replicas):
            self.create(index)
        self.wait_ready(range(before, replicas))

    def members(self, voters):
        def as_expected():
            said = run("docker", "exec", self.name(0), "/mokv", "member", "list", "-o", "json", check=False)
            members = json.loads(said.stdout) if said.returncode == 0 else []
            is_right = len(members) == len(voters) and all(m["role"] in ("voter", "leader") for m in members)
            return {m["name"]: m for m in members} if is_right else None

        members = until(f"the members are {voters}", as_expected)
        assert sorted(members) == sorted(voters), members
        return members

    def end(self):
        for container in docker("ps", "-aq", "--filter", f"name=^{PREFIX}", check=False).split():
            docker("rm", "--force", container, check=False)
        for volume in docker("volume", "ls", "-q", "--filter", f"name=^{PREFIX}", check=False).split():
            docker("volume", "rm", volume, check=False)
        docker("network", "rm", self.network, check=False)


class Load:
    """Runs `mokv bench --check` against the cluster for the duration of a scenario."""

    def __init__(self, pods, what, timeout="10s"):
        self.pods, self.what = pods, what
        self.name = f"{PREFIX}-load"
        endpoint = f"{pods.domain}:8400"
        docker(
            "run",
            "--detach",
            "--name",
            self.name,
            *pods.client,
            "--stop-signal",
            "SIGINT",
            IMAGE,
            "bench",
            "--check",
            "--clients",
            "16",
            "--duration",
            "1h",
            "--timeout",
            timeout,
            "--endpoints",
            endpoint,
            "-o",
            "json",
        )

    def __enter__(self):
        time.sleep(1)
        return self

    def __exit__(self, error, *_):
        if error is None:
            time.sleep(1)
        docker("stop", "--time", "30", self.name)
        report, code = docker("logs", self.name), docker("inspect", "--format", "{{.State.ExitCode}}", self.name)
        docker("rm", "--force", self.name)
        if error is None:
            assert code == "0", f"{self.what}: {code}: {report}"
            report = json.loads(report.splitlines()[-1])
            print(
                f"{self.what}: {report['writes_per_second']} writes/s, {report['failed']} failed, "
                f"slowest {report['slowest_us'] // 1000} ms"
            )


def everybody(count):
    return [f"{RELEASE}-{index}" for index in range(count)]


def new_nodes(before, after):
    """Returns the names of the members whose node ID differs between `before` and `after`."""
    return [name for name in sorted(after) if after[name]["node_id"] != before[name]["node_id"]]


def play(pods):
    began = time.monotonic()
    pods.create_key()
    pods.scale(3)
    pods.members(everybody(3))
    print(f"installed: three voters after {time.monotonic() - began:.1f} s")

    with Load(pods, "scaled to 5 and back to 3, twice"):
        pods.scale(5)
        before = pods.members(everybody(5))
        pods.scale(3)
        pods.members(everybody(3))
        pods.scale(5)
        after = pods.members(everybody(5))
        # The re-added pods reuse their old volumes, but must join with new node IDs because they had left the
        # cluster.
        assert new_nodes(before, after) == everybody(5)[3:], (before, after)
        pods.scale(3)
        pods.members(everybody(3))

    with Load(pods, "scaled to 0 and back to 3", timeout="60s"):
        before = pods.members(everybody(3))
        pods.scale(0)
        pods.scale(3)
        assert new_nodes(before, pods.members(everybody(3))) == []

    with Load(pods, "restarted one after the other"):
        before = pods.members(everybody(3))
        for index in (2, 1, 0):
            said = pods.terminate(index)
            assert "stays a member" in said, said
            pods.create(index)
            pods.wait_ready([index])
            time.sleep(pods.spec["minReadySeconds"])
        after = pods.members(everybody(3))
        assert new_nodes(before, after) == []

    with Load(pods, "a pod and its volume lost"):
        before = pods.members(everybody(3))
        docker("rm", "--force", pods.name(1))
        docker("volume", "rm", pods.volume(1))
        pods.create(1)
        pods.wait_ready([1])
        after = until(
            "the lost node is replaced",
            lambda: (
                (m := pods.members(everybody(3)))
                and m[f"{RELEASE}-1"]["node_id"] != before[f"{RELEASE}-1"]["node_id"]
                and m
            ),
        )
        assert after[f"{RELEASE}-0"]["node_id"] == before[f"{RELEASE}-0"]["node_id"]

    with Load(pods, "all killed at once", timeout="60s"):
        for index in range(3):
            docker("kill", pods.name(index))
        for index in range(3):
            docker("rm", pods.name(index))
        for index in range(3):
            pods.create(index)
        pods.wait_ready(range(3))
        pods.members(everybody(3))

    with Load(pods, "all at other addresses", timeout="60s"):
        before = [pods.address(index) for index in range(3)]
        for index in range(3):
            docker("rm", "--force", pods.name(index))
        for index in (2, 0, 1):
            pods.create(index)
        pods.wait_ready(range(3))
        pods.members(everybody(3))
        assert [pods.address(index) for index in range(3)] != before

    endpoint = f"{pods.domain}:8400"
    ask = ("run", "--rm", *pods.client, IMAGE)
    docker(*ask, "set", "kept", "yes", "--endpoints", endpoint)
    copy = run("docker", "exec", pods.name(0), "/mokv", "snapshot", "save", "-", text=False).stdout
    docker(*ask, "set", "kept", "no", "--endpoints", endpoint)
    before = pods.members(everybody(3))
    pods.scale(0)
    for index in range(1, 5):
        docker("volume", "rm", pods.volume(index))
    volume = pathlib.Path(docker("volume", "inspect", "--format", "{{.Mountpoint}}", pods.volume(0)))
    (volume / "data").rename(volume / "data.old")
    (volume / "backup.snap").write_bytes(copy)
    home = "/var/lib/mokv"
    docker(
        "run",
        "--rm",
        "--user",
        "65532:65532",
        "--volume",
        f"{pods.volume(0)}:{home}",
        IMAGE,
        "snapshot",
        "restore",
        f"{home}/backup.snap",
        "--data-dir",
        f"{home}/data",
        "--name",
        f"{RELEASE}-0",
    )
    pods.scale(1)
    pods.scale(3)
    after = pods.members(everybody(3))
    assert not {m["node_id"] for m in before.values()} & {m["node_id"] for m in after.values()}, (before, after)
    assert docker(*ask, "get", "kept", "--endpoints", endpoint) == "yes"
    print("restored from a copy: a new cluster with what was saved")

    said = docker(*ask, "check", "--endpoints", endpoint)
    print(f"helm test: {said}")


def main():
    work = pathlib.Path(tempfile.mkdtemp())
    pods = Pods(work)
    try:
        play(pods)
        print("9 passed, 0 failed")
    except BaseException:
        for index in range(5):
            if pods.exists(index):
                print(f"--- {RELEASE}-{index}\n{docker('logs', '--tail', '30', pods.name(index), check=False)}")
        raise
    finally:
        pods.end()
        shutil.rmtree(work, ignore_errors=True)


main()
