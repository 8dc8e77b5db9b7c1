"""A minimal client of Redis' protocol. It never repeats a command, and returns replies as they were sent."""

import dataclasses
import socket
import ssl
from typing import Any

Word = str | bytes | int


@dataclasses.dataclass(frozen=True)
class Error:
    """An error reply."""

    text: str


def encode(*words: Word) -> bytes:
    """Returns a command as it is sent."""
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


class Connection:
    """A connection. Statuses are returned as `str`, strings as `bytes`, and maps as `dict`."""

    def __init__(self, address: str, timeout: float = 30, tls: ssl.SSLContext | None = None) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.input = self.socket.makefile("rb")

    def close(self) -> None:
        """Closes the connection."""
        self.input.close()
        self.socket.close()

    def __call__(self, *words: Word) -> Any:
        """Sends a command and returns its reply."""
        self.socket.sendall(encode(*words))
        return self.reply()

    def pipeline(self, commands: list[list[Word]]) -> list[Any]:
        """Sends all commands, and only then reads their replies."""
        self.socket.sendall(b"".join(encode(*words) for words in commands))
        return [self.reply() for _ in commands]

    def reply(self) -> Any:
        """Reads one reply."""
        line = self.input.readline()
        kind, text = line[:1], line[1:-2].decode(errors="replace")
        match kind:
            case b"+":
                return text
            case b"-":
                return Error(text)
            case b":":
                return int(text)
            case b"_" | b"$" | b"*" if text in ("", "-1"):
                return None
            case b"$":
                return self.input.read(int(text) + 2)[:-2]
            case b"*":
                return [self.reply() for _ in range(int(text))]
            case b"%":
                return {self.reply(): self.reply() for _ in range(int(text))}
        raise ConnectionError(f"expected a reply, got {line!r}")
