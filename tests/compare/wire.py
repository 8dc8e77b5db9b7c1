"""Just enough protobuf and HTTP/2 to send requests that no client library would send, and to not read the responses."""

import socket
import struct

DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW = 4
DEFAULT_WINDOW = 65_535
LARGE_WINDOW = 1 << 30
FRAME_BYTES = 16_384


def varint(number: int) -> bytes:
    """Encodes a protobuf varint."""
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def field(number: int, value: int | bytes) -> bytes:
    """Encodes one protobuf field."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def framed(message: bytes, *, is_compressed: bool = False) -> bytes:
    """Adds the gRPC prefix."""
    return struct.pack(">?I", is_compressed, len(message)) + message


class Connection:
    """An HTTP/2 connection. Unless `reads` is set, it never makes room for more than the first 64 KiB of responses."""

    def __init__(self, host: str, port: int, *, reads: bool) -> None:
        self.socket = socket.create_connection((host, port), timeout=15)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.reads = reads
        self.next_stream = 1
        self.initial_window = DEFAULT_WINDOW
        self.window = DEFAULT_WINDOW
        # How much may still be sent on each open stream, beyond the initial window.
        self.open: dict[int, int] = {}
        self.received = 0
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW, LARGE_WINDOW) if reads else b"")
        if reads:
            self.send(WINDOW_UPDATE, 0, 0, struct.pack(">I", LARGE_WINDOW))

    def send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Sends one frame."""
        self.socket.sendall(struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload)

    def call(self, path: str, body: bytes, *, ends: bool = True, encoding: str = "identity") -> None:
        """Starts a gRPC call, and sends `body` as fast as the server takes it."""
        stream, self.next_stream = self.next_stream, self.next_stream + 2
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost"}
        headers |= {"content-type": "application/grpc", "te": "trailers", "grpc-encoding": encoding}
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
        self.send(HEADERS, END_HEADERS, stream, block.encode())
        self.open[stream] = 0
        sent = 0
        while sent < len(body) and stream in self.open:
            size = min(FRAME_BYTES, len(body) - sent, self.window, self.initial_window + self.open[stream])
            if size <= 0:
                self.receive()
                continue
            self.send(DATA, END_STREAM if ends and sent + size == len(body) else 0, stream, body[sent : sent + size])
            sent, self.window, self.open[stream] = sent + size, self.window - size, self.open[stream] - size

    def finish(self, open_max: int = 0) -> None:
        """Reads until at most `open_max` calls are open."""
        while len(self.open) > open_max:
            self.receive()

    def receive(self) -> None:
        """Reads and handles one frame."""
        head = self.input.read(9)
        if len(head) < 9 or head[3] == GO_AWAY:
            raise ConnectionResetError
        length_and_kind, flags, stream = struct.unpack(">IBI", head)
        kind, payload = length_and_kind & 0xFF, self.input.read(length_and_kind >> 8)
        if kind == SETTINGS and not flags & ACK:
            self.initial_window = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW, self.initial_window)
            self.send(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.send(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE and stream == 0:
            self.window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream in self.open:
            self.open[stream] += int.from_bytes(payload, "big")
        elif kind == RESET or (kind in (DATA, HEADERS) and flags & END_STREAM):
            self.open.pop(stream, None)
        if kind == DATA and self.reads:
            self.received += len(payload)
            if self.received > LARGE_WINDOW // 2:
                self.send(WINDOW_UPDATE, 0, 0, struct.pack(">I", self.received))
                self.received = 0
