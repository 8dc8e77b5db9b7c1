"""Runs a cluster with every feature on, clients of every API, and a fault every 20 s. Needs root.

Exits with 1 if an acknowledged write is lost, a node exits or does not recover, the use of memory, descriptors or disk
keeps growing, or the backup does not restore the same data.
"""

import hashlib
import json
import random
import shutil
import time
from collections.abc import Iterator

import footprint
from deployment import ADMIN, KEPT_VERSIONS, LEDGER, LIMITED, VOTERS, Deployment, output_of
from harness import Node, Workspace, reserve_ports, wait_for
from machines import RECOVERY_TIMEOUT_SECONDS, Cluster, Machine, command_line, node_flags, start_machines
from scenarios import FOLLOWER, LEADER, SCENARIOS, Aim, Scenario, isolate
from traffic import Traffic

FAULT_INTERVAL_SECONDS = 20
FAULT_SECONDS = 10
# Number of voters that no fault kills, because a restart would hide a leak.
SPARED = 2
# The position of the read replica in the list that a fault gets.
REPLICA = VOTERS


def lose_disk(machines: list[Machine]) -> None:
    """Kills a follower and deletes its data directory."""
    machines[FOLLOWER].kill()
    shutil.rmtree(machines[FOLLOWER].server.directory)


def death(role: str, position: int) -> Scenario:
    """Returns a scenario that kills one node."""
    return Scenario(
        f"{role}-killed", "kill -9", Aim(), position, lambda machines: machines[position].kill(), kills=True
    )


FAULTS = [
    *(scenario for scenario in SCENARIOS if scenario.name != "nothing"),
    death("leader", LEADER),
    death("follower", FOLLOWER),
    death("replica", REPLICA),
    Scenario("follower-loses-disk", "a follower restarts without data", Aim(), FOLLOWER, lose_disk, kills=True),
    Scenario("replica-cut-off", "the read replica reaches no voter", Aim(), REPLICA, isolate(REPLICA)),
]


def faults(cluster: Cluster, order: random.Random) -> Iterator[tuple[Scenario, list[Machine]]]:
    """Yields each fault with the machines that it gets, in random order and without end."""
    while True:
        for scenario in order.sample(FAULTS, len(FAULTS)):
            leader, *followers, replica = cluster.leader_first()
            machines = [leader, *order.sample(followers, len(followers)), replica]
            if not scenario.kills or set(cluster.machines[:SPARED]) <= set(scenario.healthy(machines)):
                yield scenario, machines


def disturb(cluster: Cluster, traffic: Traffic, minutes: float, seed: int) -> list[footprint.Sample]:
    """Injects the faults. After each, waits until all nodes and clients work, and samples the nodes' footprint."""
    samples, turns = [], int(minutes * 60 / FAULT_INTERVAL_SECONDS)
    began = time.monotonic()
    for turn, (scenario, machines) in zip(range(turns), faults(cluster, random.Random(seed)), strict=False):
        print(f"{time.strftime('%T')} {turn + 1}/{turns} {scenario.name}, led by {machines[LEADER].name}", end=": ")
        with scenario.injected(machines):
            time.sleep(FAULT_SECONDS)
        cluster.repair()
        cluster.leader_first()
        traffic.wait_for_progress()
        time.sleep(max(0, began + (turn + 1) * FAULT_INTERVAL_SECONDS - time.monotonic()))
        samples.append(footprint.sample([machine.server for machine in machines]))
        print("; ".join(f"{name} {value:.0f}" for name, value in samples[-1].items()))
    return samples


def check_data(cluster: Cluster, deployment: Deployment, traffic: Traffic) -> None:
    """Kills and restarts all nodes. Then checks every key, the members, and that all nodes have the same state."""
    for machine in cluster.machines:
        machine.kill()
    cluster.repair()
    cluster.leader_first()
    pairs = map(json.loads, deployment.run("list", LEDGER, "-ojson").splitlines())
    values = {pair["key"]: pair["value"] for pair in pairs}
    for ledger in traffic.ledgers.values():
        for entry in ledger.entries:
            entry.check(values.get(entry.key, ""))

    def is_settled() -> bool:
        roles = [member["role"] for member in deployment.report("member", "list")]
        hashes = [node["state_hash"] for node in deployment.report("status")]
        return roles.count("voter") == VOTERS and len(roles) == hashes.count(hashes[0]) == len(cluster.machines)

    wait_for("the last keys to expire", lambda: not deployment.run("list", LIMITED), RECOVERY_TIMEOUT_SECONDS)
    wait_for("five voters and a replica with the same state hash", is_settled, RECOVERY_TIMEOUT_SECONDS)
    print("after a crash of all nodes, no acknowledged write is lost, and all state hashes are equal")


def content_hash(deployment: Deployment, endpoints: str = "") -> str:
    """Hashes the keys with their revisions, the users, the prefix rules and the kept versions of one key.

    The state hash cannot be used, because a restore changes the IDs that the new cluster will hand out.
    """
    reports = [["list", ""], ["user", "list"], ["prefix", "list"], ["history", f"{LEDGER}grpc/0"]]
    texts = [output_of(deployment.command(*report, "-ojson", endpoints=endpoints)) for report in reports]
    # A node's history may hold older versions than the kept ones.
    texts[-1:] = texts[-1].splitlines()[-KEPT_VERSIONS:]
    return hashlib.sha256("".join(texts).encode()).hexdigest()[:32]


def check_backup(deployment: Deployment, work: Workspace) -> None:
    """Lets the leader compare the backup with its state hash. Then restores a new node, and compares the content."""
    print(deployment.run("backup", "verify"), end="")
    node = Node(work.path, reserve_ports("restored"), 0)
    source = [str(deployment.backup), f"--secrets={deployment.secrets}", "--bump-revision=0"]
    deployment.run("snapshot", "restore", *source, f"--data-dir={node.directory}", f"--node-name={node.name}")
    work.start("restored", node.command(deployment.binary, [node], f"--tls-dir={deployment.certs / ADMIN}"))
    wait_for("the restored node to start", node.is_ready, RECOVERY_TIMEOUT_SECONDS)
    live, restored = content_hash(deployment), content_hash(deployment, node.address)
    assert live == restored, f"the cluster's content has the hash {live}, but the restored content has {restored}"
    print(f"the cluster and a node restored from its backup have the same content: {live}")


def main() -> None:
    """Runs the test."""
    parser = command_line(__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="how long the faults go on (60)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="chooses the order of the faults")
    options = parser.parse_args()
    if options.minutes < 1:
        parser.error("--minutes must be at least 1")
    print(f"seed {options.seed}")
    deployment = Deployment(options.mokv, node_flags(options))
    with start_machines(deployment.start, options.logs, VOTERS + 1) as cluster:
        deployment.configure()
        with Traffic(deployment, cluster.work) as traffic:
            samples = disturb(cluster, traffic, options.minutes, options.seed)
            traffic.finish()
        check_data(cluster, deployment, traffic)
        check_backup(deployment, cluster.work)
    footprint.check(samples, options.minutes)


if __name__ == "__main__":
    main()
