#!/usr/bin/env python3
"""Compares mökv with etcd, ZooKeeper, NATS, Consul and Redis, each called through its usual Go client.

`etcd`, `nats-server`, `consul` and `redis-server` are taken from the PATH. ZOOKEEPER_JARS names a directory with
ZooKeeper's libraries. A store that is not installed is left out.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from network import Host
from page import publish, table
from plot import bar_chart
from stores import Server, Store, in_turns, reserve_ports, start_etcd, start_mokv, start_redis, wait_for

LOADS = [*(("write", n) for n in (1, 2, 8, 64)), *(("read", n) for n in (1, 2, 8, 64)), ("event", 1)]
TITLES = {"write": "writes", "read": "reads", "event": "writes with their event at a follower"}
HOSTS = [Host()] * 3
MANY_WORKERS = "mökv, 7 workers"

# ZooKeeper reaches its speed only when the JVM has compiled its code.
WARM_UP_SECONDS = {"zookeeper": 10}

# The plot's path, relative to the page.
PLOT = "images/throughput.svg"


def cluster_ports(name: str) -> list[int]:
    """Returns the client ports of three nodes. The two ports above each are free too."""
    first = reserve_ports(name)
    return [first, first + 3, first + 6]


def version_in(*command: str) -> str:
    """Returns the first version number that the command prints."""
    return re.findall(r"\d+\.\d+\.\d+", subprocess.check_output(command, text=True))[0]


def start_zookeeper(work: Path, jars: str) -> Store:
    """Starts ZooKeeper, which syncs by default."""
    ports, servers, java = cluster_ports("zookeeper"), [], ["java", "-Xmx1g", "-cp", f"{jars}/*"]
    members = [f"server.{number}=127.0.0.1:{port + 1}:{port + 2}" for number, port in enumerate(ports, 1)]
    for number, port in enumerate(ports, 1):
        directory = work / f"zookeeper-{number}"
        directory.mkdir()
        (directory / "myid").write_text(f"{number}\n")
        settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", "maxClientCnxns=0"]
        settings += [f"dataDir={directory}", f"clientPort={port}", "clientPortAddress=127.0.0.1", *members]
        (directory / "zoo.cfg").write_text("\n".join(settings))
        command = [*java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(directory / "zoo.cfg")]
        servers.append(Server(Host(), port, directory, command))
    version = version_in(*java, "org.apache.zookeeper.version.VersionInfoMain")
    return Store(f"ZooKeeper {version}", ["zookeeper"], servers)


def start_nats(work: Path) -> Store:
    """Starts NATS with a sync for every write. By default, it syncs every two minutes."""
    ports, servers = cluster_ports("nats"), []
    routes = [f"nats://127.0.0.1:{port + 1}" for port in ports]
    for port in ports:
        directory = work / f"nats-{port}"
        settings = {
            "server_name": directory.name,
            "listen": f"127.0.0.1:{port}",
            "jetstream": {"store_dir": str(directory), "sync_interval": "always"},
            "cluster": {"name": "peers", "listen": f"127.0.0.1:{port + 1}", "routes": routes},
        }
        (file := directory.with_suffix(".conf")).write_text(json.dumps(settings))
        servers.append(Server(Host(), port, directory, ["nats-server", "--config", str(file)]))
    return Store(f"NATS {version_in('nats-server', '--version')}", ["nats"], servers)


def start_consul(work: Path) -> Store:
    """Starts Consul with only the ports that its key-value store needs, and without its check for updates."""
    ports, servers, version = cluster_ports("consul"), [], version_in("consul", "version")
    has_grpc_tls = [int(part) for part in version.split(".")] >= [1, 14]
    for port in ports:
        directory = work / f"consul-{port}"
        command = ["consul", "agent", "-server", "-bootstrap-expect=3", "-bind=127.0.0.1", f"-node={directory.name}"]
        command += [f"-data-dir={directory}", f"-retry-join=127.0.0.1:{ports[0] + 1}", "-retry-interval=1s"]
        command += [f"-http-port={port}", f"-serf-lan-port={port + 1}", f"-server-port={port + 2}"]
        command += ["-hcl=disable_update_check=true", "-hcl=ports{dns=-1,serf_wan=-1,grpc=-1}"]
        command += ["-hcl=ports{grpc_tls=-1}"] if has_grpc_tls else []
        servers.append(Server(Host(), port, directory, command))
    return Store(f"Consul {version}", ["consul"], servers)


def start_stores(binary: Path, work: Path) -> Iterator[Store]:
    """Starts mökv twice, and then the other stores that are installed."""
    yield start_mokv(binary, "mökv", work, HOSTS)
    yield start_mokv(binary, MANY_WORKERS, work, [Host(enter=("env", "TOKIO_WORKER_THREADS=7"))] * 3)
    jars = os.environ.get("ZOOKEEPER_JARS", "")
    for name, is_installed, start in [
        ("etcd", shutil.which("etcd"), lambda: start_etcd(work, HOSTS)),
        ("ZooKeeper", jars, lambda: start_zookeeper(work, jars)),
        ("NATS", shutil.which("nats-server"), lambda: start_nats(work)),
        ("Consul", shutil.which("consul"), lambda: start_consul(work)),
        ("Redis", shutil.which("redis-server"), lambda: start_redis(work)),
    ]:
        if is_installed:
            yield start()
        else:
            print(f"{name} is not installed, so it is left out", file=sys.stderr)


def run(program: Path, store: Store, load: str, callers: int, seconds: float) -> str:
    """Runs the load generator, and returns its output."""
    flags = [f"-api={store.apis[0]}", f"-load={load}", f"-callers={callers}", f"-duration={seconds}s"]
    return subprocess.check_output([program, *flags, *(server.address for server in store.servers)], text=True)


def measure(
    program: Path, stores: list[Store], load: str, callers: int, options: argparse.Namespace
) -> dict[str, tuple[float, float]]:
    """Returns each store's median calls per second, and the CPU time of its servers per call in µs."""
    stores = [store for store in stores if load != "event" or "etcd" in store.apis]
    runs: dict[str, list[tuple[float, float]]] = {store.name: [] for store in stores}
    for _, store in in_turns(stores, options.rounds):
        before = store.cpu_seconds()
        result = json.loads(run(program, store, load, callers, options.seconds))
        runs[store.name].append((result["per_second"], (store.cpu_seconds() - before) * 1e6 / result["calls"]))
    return {
        name: (statistics.median(rate for rate, _ in results), statistics.mean(cpu for _, cpu in results))
        for name, results in runs.items()
    }


def ratio_table(results: dict[str, dict[str, tuple[float, float]]], names: list[str]) -> str:
    """Formats mökv's speed relative to each other store, and what more worker threads cost."""
    rows = []
    for title, of_store in results.items():
        rate, cpu = of_store["mökv"]
        ratios = [f"{rate / of_store[name][0]:.2f}" if name in of_store else "" for name in names]
        rows.append([title, *ratios, f"{of_store[MANY_WORKERS][1] / cpu:.2f}"])
    return table(["mökv's speed, divided by that of", *names, "CPU time with 7 workers"], rows)


def main() -> None:
    """Parses the command line and runs the comparison."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mokv", type=Path, help="the binary to measure")
    parser.add_argument("--rounds", type=int, default=15, help="runs of each load on each store (15)")
    parser.add_argument("--seconds", type=float, default=0.3, help="length of a run (0.3)")
    parser.add_argument("--write", type=Path, help="page whose table and plot are replaced: docs/benchmarks.md")
    options = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        # /tmp is often in memory, where a sync costs nothing.
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        program = work / "peers"
        subprocess.run(["go", "build", "-o", program, "."], cwd=Path(__file__).with_name("go"), check=True)
        stores = [cleanup.enter_context(contextlib.closing(s)) for s in start_stores(options.mokv.resolve(), work)]
        for store in stores:
            for server in store.servers:
                wait_for(f"{store.name} to start", server.is_listening)
            for load in ("fill", "write", "read"):
                run(program, store, load, 64, WARM_UP_SECONDS.get(store.apis[0], 1))
        results = {}
        for load, callers in LOADS:
            title = f"{TITLES[load]}, {callers} caller{'s' * (callers > 1)}"
            results[title] = measure(program, stores, load, callers, options)
    publish(ratio_table(results, [store.name for store in stores[2:]]), options.write, "other stores")
    if options.write:
        rates = {title: {name: rate for name, (rate, _) in of_store.items()} for title, of_store in results.items()}
        (options.write.parent / PLOT).write_text(bar_chart(rates))


if __name__ == "__main__":
    main()
