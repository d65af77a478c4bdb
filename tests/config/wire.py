"""An HTTP client that sends bytes as they are and reads answers one by one."""

import socket
from typing import NamedTuple, Self
from urllib.parse import urlsplit


class Answer(NamedTuple):
    status: int
    #: Names in lower case.
    headers: dict[str, str]
    body: bytes


class Wire:
    """One connection."""

    def __init__(self, url: str, *, timeout: float = 120) -> None:
        address = urlsplit(url)
        self.socket = socket.create_connection(
            (address.hostname or "", address.port or 80), timeout=timeout
        )
        self._received = b""

    def send(self, *lines: str, body: bytes = b"") -> None:
        """A head of these lines, the first of which is the request line, and a body."""
        self.socket.sendall("\r\n".join([*lines, "", ""]).encode() + body)

    def answer(self, *, has_body: bool = True) -> Answer:
        """The next answer; ``has_body``: false after HEAD.

        Raises ``EOFError`` when the server closes the connection instead.
        """
        while b"\r\n\r\n" not in self._received:
            self._receive()
        head, _, self._received = self._received.partition(b"\r\n\r\n")
        status, *lines = head.decode("latin-1").split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        length = int(headers.get("content-length", 0)) if has_body else 0
        while len(self._received) < length:
            self._receive()
        body, self._received = self._received[:length], self._received[length:]
        return Answer(int(status.split()[1]), headers, body)

    def is_at_end(self) -> bool:
        """Wait for the server: true when it closes the connection, false when it says more."""
        try:
            self._receive()
        except EOFError, ConnectionResetError:
            return True
        return False

    def _receive(self) -> None:
        part = self.socket.recv(1 << 20)
        if not part:
            raise EOFError
        self._received += part

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
