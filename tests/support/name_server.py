"""A DNS server for tests, which can be slow or dead. It supports only UDP."""

import contextlib
import ipaddress
import math
import socket
import struct
import threading

# Message format: RFC 1035, section 4.1.
HEADER = struct.Struct("!2s5H")
CLASS_IN = 1
# The types A and AAAA, by IP version.
RECORD_TYPES = {4: 1, 6: 28}
# The flags of an authoritative response from a server that offers recursion.
RESPONSE = 0x8580
NXDOMAIN = 3
# A pointer to the name in the question, which follows the header.
QUESTION_NAME = 0xC000 | HEADER.size
TTL_SECONDS = 5
# The delay of a server that does not answer.
DEAD = math.inf


class NameServer:
    """Serves `records`, which map names to addresses, on port 53 of `host`. `queried` lists the names of all queries.

    Each answer is sent after `delay` seconds.
    """

    def __init__(self, host: str, records: dict[str, list[str]]) -> None:
        self.host, self.records = host, records
        self.queried: list[str] = []
        self.delay = 0.0
        self.socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((host, 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def resolv_conf(self, namespace: str) -> str:
        """Returns the resolv.conf that a kubelet writes for a pod in the namespace."""
        search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
        return f"search {search}\nnameserver {self.host}\noptions ndots:5\n"

    def serve(self) -> None:
        while True:
            query, client = self.socket.recvfrom(512)
            if self.delay != DEAD:
                answer = threading.Timer(self.delay, self.send, (self.respond(query), client))
                answer.daemon = True
                answer.start()

    def send(self, answer: bytes, client: tuple[str, int]) -> None:
        # A delayed answer can outlive the client's network.
        with contextlib.suppress(OSError):
            self.socket.sendto(answer, client)

    def respond(self, query: bytes) -> bytes:
        labels, offset = [], HEADER.size
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        name = ".".join(labels).lower()
        self.queried.append(name)
        (record_type,) = struct.unpack_from("!H", query, offset + 1)
        question = query[HEADER.size : offset + 5]
        addresses = map(ipaddress.ip_address, self.records.get(name, []))
        answers = [
            struct.pack("!3HIH", QUESTION_NAME, record_type, CLASS_IN, TTL_SECONDS, len(address.packed))
            + address.packed
            for address in addresses
            if RECORD_TYPES[address.version] == record_type
        ]
        flags = RESPONSE if name in self.records else RESPONSE | NXDOMAIN
        return HEADER.pack(query[:2], flags, 1, len(answers), 0, 0) + question + b"".join(answers)
