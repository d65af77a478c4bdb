"""A TCP proxy that can lose, delay or reset requests and answers."""

import socket
import struct
import threading
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Self
from urllib.parse import urlsplit, urlunsplit

from tests.lab.waiting import PATIENCE

#: Applies a fault to a request (connection, bytes); returns whether to forward the request.
Fault = Callable[["_Link", bytes], bool]

_used_ports: set[int] = set()


def _listen() -> socket.socket:
    """On a port that no earlier proxy had, because this process may still avoid that address."""
    while True:
        listener = socket.create_server(("127.0.0.1", 0))
        if (port := listener.getsockname()[1]) not in _used_ports:
            _used_ports.add(port)
            return listener
        listener.close()


class Proxy:
    """A proxy for the server at ``url``. Clients connect to ``proxy.url``.

    ``match`` in the methods below: the fault applies to the next request that contains these bytes.
    So a test can skip the handshake. A request must arrive in one piece; short ones do.
    """

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.lead_to(url)
        self._listener = _listen()
        self.port: int = self._listener.getsockname()[1]
        credentials, at, _ = parts.netloc.rpartition("@")
        netloc = f"{credentials}{at}127.0.0.1:{self.port}"
        self.url = urlunsplit(parts._replace(netloc=netloc))
        self._guard = threading.Lock()
        self._links: list[_Link] = []
        self._once: list[tuple[bytes, Fault]] = []
        self._delay = 0.0
        self._silent = False
        self._closed = threading.Event()
        #: Requests that reached the server, each as it was sent.
        self.requests: list[bytes] = []
        #: How many answers the clients received. A short one arrives in one piece.
        self.replies = 0
        #: How often a client has spoken after the server, or first. A long request counts once.
        self.round_trips = 0
        #: Requests that were lost in a black hole.
        self.swallowed: list[bytes] = []
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def lead_to(self, url: str) -> None:
        """Connect new clients to this server. Present connections stay."""
        parts = urlsplit(url)
        self._target = parts.hostname or "127.0.0.1", parts.port or 0

    def drop_request(self, match: bytes = b"") -> None:
        """The next request never reaches the server, and the client receives nothing."""
        self._arm(match, lambda _link, _chunk: False)

    def drop_reply(self, match: bytes = b"") -> None:
        """The next request reaches the server. Its client receives nothing more."""
        self._arm(match, _Link.go_deaf)

    def keep_reply(self, match: bytes = b"") -> None:
        """The next request reaches the server. Its answer waits for ``heal``."""
        self._arm(match, _Link.keep)

    def reset_before(self, match: bytes = b"") -> None:
        """The next request never reaches the server. Its connection is reset."""
        self._arm(match, _Link.reset_now)

    def reset_after(self, match: bytes = b"") -> None:
        """The next request reaches the server. Then its connection is reset before the answer."""
        self._arm(match, _Link.reset_on_reply)

    def delay(self, seconds: float) -> None:
        """Delay every further request."""
        self._delay = seconds

    def black_hole(self) -> None:
        """Forward nothing more. Connections stay open, and new ones are accepted."""
        self._silent = True

    def reset_all(self) -> None:
        """Reset all present connections."""
        with self._guard:
            links, self._links = self._links, []
        for link in links:
            link.reset()

    def heal(self) -> None:
        """Remove all faults. Requests that a black hole has lost stay lost."""
        with self._guard:
            self._once.clear()
            for link in self._links:
                link.passing.set()
        self._delay = 0.0
        if self._silent:
            self._silent = False
            self.reset_all()

    def close(self) -> None:
        """When it returns, the port refuses connections and nothing more reaches the server."""
        if self._closed.is_set():
            return
        self._closed.set()
        # After close() alone, the thread would stay in accept() and keep the port open.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        self.reset_all()
        for thread in self._threads:
            thread.join(PATIENCE)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _arm(self, match: bytes, fault: Fault) -> None:
        with self._guard:
            self._once.append((match, fault))

    def _start(self, target: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(self._target, timeout=5)
            except OSError:
                _reset(client)
                continue
            server.settimeout(None)
            for side in (client, server):  # or the end of a long message would wait for 40 ms
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link = _Link(client, server)
            with self._guard:
                self._links.append(link)
            for pump in (self._pump_requests, self._pump_replies):
                self._start(pump, link)

    def _pump_requests(self, link: _Link) -> None:
        for chunk in _chunks(link.client):
            if self._delay and self._closed.wait(self._delay):
                break
            if self._silent:
                self.swallowed.append(chunk)
                continue
            fault = self._fault_for(chunk)
            if fault is None or fault(link, chunk):
                self.requests.append(chunk)
                self.round_trips += link.is_answered
                link.is_answered = False
                if not _send(link.server, chunk):
                    break
        link.reset()

    def _pump_replies(self, link: _Link) -> None:
        for chunk in _chunks(link.server):
            if link.resets_on_reply:
                break
            link.passing.wait()
            if link.deaf or self._silent:
                continue
            self.replies += 1
            link.is_answered = True
            if not _send(link.client, chunk):
                break
        link.reset()

    def _fault_for(self, chunk: bytes) -> Fault | None:
        with self._guard:
            for armed in self._once:
                match, fault = armed
                if match in chunk:
                    self._once.remove(armed)
                    return fault
        return None


class _Link:
    """The connection of a client, and its connection to the server."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.client = client
        self.server = server
        self.deaf = False
        self.is_answered = True
        self.passing = threading.Event()
        self.passing.set()
        self.resets_on_reply = False

    def go_deaf(self, _chunk: bytes) -> bool:
        self.deaf = True
        return True

    def keep(self, _chunk: bytes) -> bool:
        self.passing.clear()
        return True

    def reset_now(self, _chunk: bytes) -> bool:
        self.reset()
        return False

    def reset_on_reply(self, _chunk: bytes) -> bool:
        self.resets_on_reply = True
        return True

    def reset(self) -> None:
        self.passing.set()
        _reset(self.client)
        _reset(self.server)


def _chunks(source: socket.socket) -> Iterator[bytes]:
    while True:
        try:
            chunk = source.recv(65536)
        except OSError:
            return
        if not chunk:
            return
        yield chunk


def _send(target: socket.socket, chunk: bytes) -> bool:
    try:
        target.sendall(chunk)
    except OSError:
        return False
    return True


def _reset(side: socket.socket) -> None:
    try:
        # With a linger time of zero, close() sends RST in place of FIN.
        side.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        # Another thread may wait in recv() on this socket. Only shutdown() wakes it.
        side.shutdown(socket.SHUT_RD)
    except OSError:
        pass
    side.close()
