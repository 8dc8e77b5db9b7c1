"""A DNS server that answers like the one in a Kubernetes cluster. It supports only IPv4 addresses and UDP."""

import socket
import struct
import threading

# Message format: RFC 1035, section 4.1.
HEADER = struct.Struct("!2s5H")
TYPE_A, CLASS_IN = 1, 1
# The flags of an authoritative response from a server that offers recursion.
RESPONSE = 0x8580
NXDOMAIN = 3
# A pointer to the name in the question, which follows the header.
QUESTION_NAME = 0xC000 | HEADER.size
TTL_SECONDS = 5


class ClusterDns:
    """Serves `records`, which map names to addresses, on port 53 of `host`. `queried` lists the names of all queries."""

    def __init__(self, host: str, records: dict[str, list[str]]) -> None:
        self.host, self.records = host, records
        self.queried: list[str] = []
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((host, 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def resolv_conf(self, namespace: str) -> str:
        """Returns the resolv.conf that a kubelet writes for a pod in the namespace."""
        search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
        return f"search {search}\nnameserver {self.host}\noptions ndots:5\n"

    def serve(self) -> None:
        while True:
            query, client = self.socket.recvfrom(512)
            self.socket.sendto(self.respond(query), client)

    def respond(self, query: bytes) -> bytes:
        labels, offset = [], HEADER.size
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        name = ".".join(labels).lower()
        self.queried.append(name)
        (record_type,) = struct.unpack_from("!H", query, offset + 1)
        question = query[HEADER.size : offset + 5]
        addresses = self.records.get(name, []) if record_type == TYPE_A else []
        answers = [
            struct.pack("!3HIH4s", QUESTION_NAME, TYPE_A, CLASS_IN, TTL_SECONDS, 4, socket.inet_aton(address))
            for address in addresses
        ]
        flags = RESPONSE if name in self.records else RESPONSE | NXDOMAIN
        return HEADER.pack(query[:2], flags, 1, len(answers), 0, 0) + question + b"".join(answers)
