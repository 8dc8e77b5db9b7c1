"""The network between the nodes of a benchmark: loopback, or network namespaces with an optional delay."""

import collections
import contextlib
import ctypes
import dataclasses
import fcntl
import os
import select
import struct
import subprocess
import threading
import time
from collections.abc import Iterator

SUBNET = "10.77.0"
CLIENT = f"{SUBNET}.100"

# From linux/if_tun.h and linux/sched.h.
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000

# Offset of the last byte of the destination address in an IPv4 packet.
DESTINATION = 19


@dataclasses.dataclass
class Host:
    """The address of a node, and the command prefix that runs a program in its namespace."""

    address: str = "127.0.0.1"
    enter: tuple[str, ...] = ()
    # The host name under which the other nodes know this one, if they do not use the address.
    name: str | None = None


def hosts(count: int, round_trip_ms: float = 0) -> contextlib.AbstractContextManager[list[Host]]:
    """Creates hosts with the given round-trip time between them. Without a delay, all hosts are on loopback."""
    return namespaces(count, round_trip_ms) if round_trip_ms else contextlib.nullcontext([Host()] * count)


@contextlib.contextmanager
def namespaces(count: int, round_trip_ms: float = 0) -> Iterator[list[Host]]:
    """Creates hosts in network namespaces of their own, which have no route to the machine's network.

    Hosts reach each other through the interface `peers`. Clients use the interface `clients`, which has no delay.
    """
    # Move this process to a new namespace, so that the machine's own network is not changed.
    unshare(CLONE_NEWNET)
    # Ports are reserved on the loopback interface.
    ip("link set lo up")
    if not round_trip_ms:
        ip("link add switch up type bridge")
    with contextlib.ExitStack() as cleanup:
        created, devices = [], {}
        for number in range(1, count + 1):
            namespace, address = f"mokv-compare-{os.getpid()}-{number}", f"{SUBNET}.{number}"
            ip(f"netns add {namespace}")
            cleanup.callback(ip, f"netns delete {namespace}")
            if round_trip_ms:
                devices[number] = os.open("/dev/net/tun", os.O_RDWR)
                cleanup.callback(os.close, devices[number])
                fcntl.ioctl(devices[number], TUNSETIFF, struct.pack("16sH22x", b"peers", IFF_TUN_NO_PI))
                ip(f"link set peers mtu 65000 netns {namespace}")
            else:
                ip(f"link add port{number} up master switch type veth peer name peers netns {namespace}")
            ip(f"link add node{number} type veth peer name clients netns {namespace}")
            ip(f"address add {CLIENT} peer {address} dev node{number}")
            ip(f"link set node{number} up")
            ip(f"-n {namespace} address add {address} peer {CLIENT} dev clients")
            ip(f"-n {namespace} address add {address}/24 dev peers")
            for link in ("lo", "clients", "peers"):
                ip(f"-n {namespace} link set {link} up")
            created.append(Host(address, ("ip", "netns", "exec", namespace)))
        if round_trip_ms:
            stop = threading.Event()
            thread = threading.Thread(target=relay, args=(devices, round_trip_ms / 2000, stop))
            thread.start()
            cleanup.callback(thread.join)
            cleanup.callback(stop.set)
        yield created


def unshare(kind: int) -> None:
    """Moves the calling thread, and the threads and processes that it starts later, to a new namespace."""
    if ctypes.CDLL(None).unshare(kind):
        raise SystemExit("can't create a namespace: run this as root")


def ip(arguments: str) -> None:
    """Runs `ip`."""
    subprocess.run(["ip", *arguments.split()], check=True)


def relay(devices: dict[int, int], delay: float, stop: threading.Event) -> None:
    """Forwards packets between TUN devices after `delay` seconds. Unlike netem, this works on every kernel."""
    queue: collections.deque[tuple[float, bytes]] = collections.deque()
    while not stop.is_set():
        wait = max(0, queue[0][0] - time.monotonic()) if queue else 0.1
        for device in select.select(devices.values(), [], [], wait)[0]:
            packet = os.read(device, 1 << 16)
            if packet[0] >> 4 == 4 and packet[DESTINATION] in devices:
                queue.append((time.monotonic() + delay, packet))
        while queue and queue[0][0] <= time.monotonic():
            packet = queue.popleft()[1]
            os.write(devices[packet[DESTINATION]], packet)
