"""The gray faults of `gray.py` and `histories.py`, and mökv's aim for each."""

import argparse
import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from machines import HANG, Machine
from name_server import DEAD

# A fault gets the leader, then the followers.
Fault = Callable[[list[Machine]], None]

LARGE_PACKETS = "meta length gt 1400"
# The size of a value that does not fit into one packet.
LARGE_VALUE_BYTES = 4000


@dataclasses.dataclass(frozen=True)
class Aim:
    """What the healthy nodes must achieve while a fault lasts."""

    # Limit on the longest time without a write, and on the longest time without a read.
    seconds: float | None = None
    # Whether there may be only one stall, after which another node must lead.
    replaces_leader: bool = False
    # Whether the term must stay the same.
    keeps_leader: bool = False

    def __str__(self) -> str:
        parts = [f"{self.seconds:g}"] if self.seconds else []
        parts += ["once", "new leader"] if self.replaces_leader else []
        parts += ["no election"] if self.keeps_leader else []
        return ", ".join(parts) or "none"


UNNOTICED = Aim(0.5)
SILENT_LEADER = Aim(0.8)
ONE_SECOND = Aim(1)
# Every node is healthy in a partial cut, so this aim includes the nodes that lost their leader.
PARTIAL_CUT = Aim(2)
# The one stall may last as long as an ordinary election.
REPLACED = Aim(3, replaces_leader=True)
# Nodes that have just started wait for an ordinary election.
RESTART = Aim(3)

# Positions in the list that a fault gets.
LEADER, FOLLOWER = 0, 1


@dataclasses.dataclass(frozen=True)
class Scenario:
    """A fault, and how to measure it."""

    name: str
    description: str
    aim: Aim
    # The position of the broken machine. The aim applies to all other machines.
    broken: int | None
    fault: Fault
    # If set, the fault is on for the first number of seconds and off for the second number, again and again.
    rhythm: tuple[float, float] | None = None
    nodes: int = 3
    # Timeout of each call. It is longer if a majority's disks are slow.
    timeout_seconds: float = 2
    # Number and value size of the writes that the fault needs to show its effect.
    writes: tuple[int, int] = (0, 0)
    # Whether the fault kills the broken machine's server.
    kills: bool = False
    # If set, the nodes know each other by name, and a lookup takes this many seconds while the fault lasts.
    lookup_seconds: float | None = None

    def healthy(self, machines: list[Machine]) -> list[Machine]:
        """Returns the machines that the aim applies to."""
        return [machine for position, machine in enumerate(machines) if position != self.broken]

    @contextlib.contextmanager
    def injected(self, machines: list[Machine]) -> Iterator[None]:
        """Starts the fault, and keeps its rhythm during the `with` block. The caller repairs the machines."""
        is_over = threading.Event()

        def alternate(on: float, off: float) -> None:
            while not is_over.wait(on):
                for machine in machines:
                    machine.resume()
                    machine.reconnect()
                if not is_over.wait(off):
                    self.fault(machines)

        self.fault(machines)
        with ThreadPoolExecutor() as pool:
            alternation = pool.submit(alternate, *self.rhythm) if self.rhythm else None
            try:
                yield
            finally:
                is_over.set()
        if alternation:
            alternation.result()


def others(machines: Sequence[Machine], one: Machine) -> list[Machine]:
    """Returns all machines except one."""
    return [machine for machine in machines if machine is not one]


def cut(one: Machine, peers: Sequence[Machine], match: str = "") -> None:
    """Drops the matching packets between `one` and `peers`, in both directions."""
    one.drop(peers, match)
    for peer in peers:
        peer.drop([one], match)


def loss(percent: int) -> str:
    """Returns the nftables expression that matches a random share of the packets."""
    return f"numgen random mod 100 lt {percent}"


def isolate(position: int, match: str = "") -> Fault:
    """Returns a fault that drops the matching packets between one machine and all others."""
    return lambda machines: cut(machines[position], others(machines, machines[position]), match)


def slow_disk(position: int, milliseconds: int) -> Fault:
    """Returns a fault that delays the syncs of one machine."""
    return lambda machines: machines[position].delay_syncs(milliseconds)


def slow_all_disks(machines: list[Machine]) -> None:
    """Delays every sync by 700 ms."""
    for machine in machines:
        machine.delay_syncs(700)


def kill_leader_of_slow_disks(machines: list[Machine]) -> None:
    """Delays the followers' syncs by 500 ms, and kills the leader once slow syncs are in progress."""
    for follower in machines[1:]:
        follower.delay_syncs(500)
    time.sleep(0.5)
    machines[LEADER].kill()


def pause_leader(machines: list[Machine]) -> None:
    """Suspends the leader's process."""
    machines[LEADER].pause()


def remove_leader(machines: list[Machine]) -> None:
    """Kills the leader behind a firewall, so that no peer sees its connections close."""
    machines[LEADER].unplug()
    machines[LEADER].kill()


def restart_all(machines: list[Machine]) -> None:
    """Kills all servers, and starts them again."""
    for machine in machines:
        machine.server.kill()
    for machine in machines:
        machine.server.start()


def mute_leader(machines: list[Machine]) -> None:
    """Drops all packets that the leader sends to its followers."""
    for follower in machines[1:]:
        follower.drop([machines[LEADER]])


def block_connections_from_leader(machines: list[Machine]) -> None:
    """Blocks the connections that the leader opens. One follower is blocked first, so that its log falls behind."""
    leader, first, *rest = machines
    first.drop([leader], f"tcp dport {first.peer_port}")
    time.sleep(0.5)
    for follower in rest:
        follower.drop([leader], f"tcp dport {follower.peer_port}")


def block_connections_to_leader(machines: list[Machine]) -> None:
    """Blocks the connections that the followers open to the leader."""
    leader, *followers = machines
    leader.drop(followers, f"tcp dport {leader.peer_port}")


def block_udp(machines: list[Machine]) -> None:
    """Drops all UDP packets between the machines."""
    for machine in machines:
        machine.drop(others(machines, machine), "meta l4proto udp")


def form_star(machines: list[Machine]) -> None:
    """Cuts all links except those of one follower."""
    spokes = others(machines, machines[FOLLOWER])
    for spoke in spokes:
        spoke.drop(others(spokes, spoke))


# fmt: off
SCENARIOS = [
    Scenario("nothing", "no fault, to show the noise of the machine", UNNOTICED, None, lambda _: None),
    Scenario("leader-disk-hangs", "the leader's disk hangs", UNNOTICED, LEADER, slow_disk(LEADER, HANG)),
    Scenario("leader-disk-hangs-busy", "the leader's disk hangs during 5,000 more writes",
             UNNOTICED, LEADER, slow_disk(LEADER, HANG), writes=(5000, 1)),
    Scenario("leader-disk-500ms", "the leader's syncs take 500 ms", UNNOTICED, LEADER, slow_disk(LEADER, 500)),
    Scenario("follower-disk-hangs", "a follower's disk hangs", UNNOTICED, FOLLOWER, slow_disk(FOLLOWER, HANG)),
    Scenario("follower-disk-500ms", "a follower's syncs take 500 ms", UNNOTICED, FOLLOWER, slow_disk(FOLLOWER, 500)),
    Scenario("all-disks-700ms", "all syncs take 700 ms",
             Aim(2, keeps_leader=True), None, slow_all_disks, timeout_seconds=6),
    Scenario("disks-500ms-leader-killed", "syncs take 500 ms, and the leader dies",
             Aim(4), LEADER, kill_leader_of_slow_disks, timeout_seconds=6, kills=True),
    Scenario("leader-paused", "the leader is suspended", SILENT_LEADER, LEADER, pause_leader),
    Scenario("leader-vanishes", "the leader dies without closing its connections",
             SILENT_LEADER, LEADER, remove_leader, kills=True),
    Scenario("link-cut", "the link between the leader and one follower is cut",
             PARTIAL_CUT, None, lambda machines: cut(machines[LEADER], [machines[FOLLOWER]])),
    Scenario("one-way-link", "packets from the leader to one follower are lost",
             PARTIAL_CUT, None, lambda machines: machines[FOLLOWER].drop([machines[LEADER]])),
    Scenario("leader-deaf", "packets to the leader are lost",
             SILENT_LEADER, LEADER, lambda machines: machines[LEADER].drop(machines[1:])),
    Scenario("leader-mute", "packets from the leader are lost", SILENT_LEADER, LEADER, mute_leader),
    Scenario("leader-cannot-dial", "the leader can't open connections",
             ONE_SECOND, LEADER, block_connections_from_leader),
    Scenario("leader-cannot-be-dialled", "no node can connect to the leader",
             ONE_SECOND, LEADER, block_connections_to_leader),
    Scenario("leader-loss-10", "10% of the leader's packets are lost", Aim(), LEADER, isolate(LEADER, loss(10))),
    Scenario("leader-loss-30", "30% of the leader's packets are lost", Aim(), LEADER, isolate(LEADER, loss(30))),
    Scenario("leader-mtu-hole", "the leader's large packets are lost",
             ONE_SECOND, LEADER, isolate(LEADER, LARGE_PACKETS), writes=(1, LARGE_VALUE_BYTES)),
    Scenario("follower-mtu-hole", "a follower's large packets are lost",
             ONE_SECOND, FOLLOWER, isolate(FOLLOWER, LARGE_PACKETS), writes=(1, LARGE_VALUE_BYTES)),
    Scenario("follower-flaps", "a follower is cut off for 3 s out of 5",
             ONE_SECOND, FOLLOWER, isolate(FOLLOWER), rhythm=(3, 2)),
    Scenario("leader-flaps", "the leader is cut off for 1 s out of 2",
             REPLACED, LEADER, isolate(LEADER), rhythm=(1, 1)),
    Scenario("leader-starved", "the leader runs for 0.1 s of each second",
             REPLACED, LEADER, pause_leader, rhythm=(0.9, 0.1)),
    Scenario("udp-blocked", "UDP is blocked", UNNOTICED, None, block_udp),
    Scenario("five-star", "four of five nodes reach only the fifth", PARTIAL_CUT, None, form_star, nodes=5),
]

# Faults that need a cluster of their own, so only `gray.py` runs them. `all-restart` is there for comparison.
DNS_SCENARIOS = [
    Scenario("slow-dns-leader-vanishes", "lookups take 5 s, and the leader dies",
             SILENT_LEADER, LEADER, remove_leader, kills=True, lookup_seconds=5),
    Scenario("dead-dns-leader-vanishes", "no name server answers, and the leader dies",
             SILENT_LEADER, LEADER, remove_leader, kills=True, lookup_seconds=DEAD),
    Scenario("all-restart", "all nodes are killed and started, without host names", RESTART, None, restart_all),
    Scenario("slow-dns-all-restart", "the same, with lookups of 5 s", RESTART, None, restart_all, lookup_seconds=5),
    Scenario("dead-dns-all-restart", "the same, without a name server", RESTART, None, restart_all, lookup_seconds=DEAD),
]
# fmt: on


def add_argument(parser: argparse.ArgumentParser, known: Sequence[Scenario] = SCENARIOS) -> None:
    """Lets the command line name scenarios, and lists them in the help."""

    def named(name: str) -> Scenario:
        for scenario in known:
            if scenario.name == name:
                return scenario
        raise argparse.ArgumentTypeError(f"unknown scenario {name}: --help lists the scenarios")

    parser.add_argument("scenarios", nargs="*", type=named, metavar="SCENARIO", help="the scenarios to run (all)")
    parser.epilog = "scenarios:\n" + "\n".join(f"  {one.name:28}{one.description}" for one in known)
