"""An HTTP client whose requests end with the deadline of :func:`~.deadline.within`.

HTTP libraries have a timeout for each read, and none for the look-up of a host name. With a name
server that does not answer, that may take half a minute, and no signal ends it. Here the look-up,
the connection to each address, the TLS handshake and every read and write share one deadline.
"""

import atexit
import os
import socket
import threading
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any
from weakref import WeakSet, WeakValueDictionary

import httpcore
import httpx

from operations.dependencies import deadline
from sekali import fork_gate

#: A timeout in seconds that stands for no limit, since system calls don't accept infinity.
_NO_LIMIT = 1e6
#: Bytes that are written at once. They fit into a socket that is ready for more.
_SLICE = 16_384
#: An httpx client makes up to 100 requests at once, and keeps no idle connection while it has more
#: than 20. More threads get further clients instead of higher limits, because the time to choose a
#: connection grows with the square of those limits.
THREADS_PER_CLIENT = 16

#: The running DNS lookups, by host and port. The references are weak, so that an entry disappears
#: if its thread could not be started.
_look_ups: WeakValueDictionary[tuple[str, int], Future[list[str] | OSError]] = WeakValueDictionary()
os.register_at_fork(after_in_child=_look_ups.clear)


class BoundedClient:
    """An :class:`httpx.Client` for each process, with requests that end with the deadline.

    After the deadline they raise :class:`httpx.TimeoutException`. Connections stay open, and up to
    16 threads share a client and its connections; with ``limits``, all threads do. A forked child
    gets its own client: two processes on one socket would read each other's answers.

    :param options: of :class:`httpx.Client`
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self._close)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._thread = threading.local()
        self._clients: list[tuple[httpx.Client, WeakSet[threading.Thread]]] = []  # noqa: TID251

    def of_this_process(self) -> httpx.Client:
        """Return this thread's client in this process, creating a client if necessary."""
        client: httpx.Client | None = getattr(self._thread, "client", None)
        if client is None:
            with self._lock:
                client, threads = self._with_room()
                threads.add(threading.current_thread())
            self._thread.client = client
        return client

    def _with_room(self) -> tuple[httpx.Client, WeakSet[threading.Thread]]:  # noqa: TID251
        for client, threads in self._clients:
            if len(threads) < THREADS_PER_CLIENT or "limits" in self._options:
                return client, threads
        if self._options.get("verify", True) is True and "cert" not in self._options:
            # Share one SSL context, or each client would load all CA certificates again.
            trust_env = self._options.get("trust_env", True)
            self._options["verify"] = httpx.create_ssl_context(trust_env=trust_env)
        self._clients.append((_make_client(self._options), WeakSet()))
        return self._clients[-1]

    def _close(self) -> None:
        for client, _ in self._clients:
            client.close()


def _make_client(options: dict[str, Any]) -> httpx.Client:
    client = httpx.Client(**options)
    client.event_hooks["request"].append(_limit_wait_for_connection)
    # Patch the network backend into httpx's own transports, since httpx has no option for it. A
    # custom transport would lose the proxies from the environment.
    for transport in (client._transport, *client._mounts.values()):
        if isinstance(transport, httpx.HTTPTransport):
            transport._pool._network_backend = _Network()
    return client


def _limit_wait_for_connection(request: httpx.Request) -> None:
    timeouts = request.extensions.get("timeout", {})
    wait = _NO_LIMIT if timeouts.get("pool") is None else timeouts["pool"]
    request.extensions["timeout"] = {**timeouts, "pool": max(0, min(wait, deadline.left()))}


class _Network(httpcore.SyncBackend):
    """Opens connections within the deadline."""

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore.NetworkStream:
        with deadline.within(_at_most(timeout, httpcore.ConnectTimeout)):
            addresses = _look_up(host, port)
            while True:
                address = addresses.pop(0)
                # Divide the remaining time, so that a silent address leaves some for the others.
                wait = _at_most(None, httpcore.ConnectTimeout) / (1 + len(addresses))
                try:
                    stream = super().connect_tcp(address, port, wait, local_address, socket_options)
                except httpcore.ConnectError, httpcore.ConnectTimeout:
                    if not addresses:
                        raise
                else:
                    return _Stream(stream)


class _Stream(httpcore.NetworkStream):
    """A connection whose reads and writes end with the deadline."""

    def __init__(self, stream: httpcore.NetworkStream) -> None:
        self._stream = stream

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        return self._stream.read(max_bytes, _at_most(timeout, httpcore.ReadTimeout))

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        # Write in slices and check the deadline for each. httpcore would give every system call the
        # whole timeout again.
        for start in range(0, len(buffer), _SLICE):
            part = buffer[start : start + _SLICE]
            self._stream.write(part, _at_most(timeout, httpcore.WriteTimeout))

    def close(self) -> None:
        self._stream.close()

    def start_tls(
        self,
        ssl_context: Any,
        server_hostname: str | None = None,
        timeout: float | None = None,
    ) -> httpcore.NetworkStream:
        bounded = _at_most(timeout, httpcore.ConnectTimeout)
        return _Stream(self._stream.start_tls(ssl_context, server_hostname, bounded))

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)


def _at_most(timeout: float | None, error: type[Exception]) -> float:
    """Return ``timeout``, or the time until the deadline if that is shorter.

    :param error: raised if the deadline has passed
    """
    left = deadline.left()
    if left <= 0:
        raise error("The time for the whole call is over.")
    return min(left, _NO_LIMIT if timeout is None else timeout)


def _look_up(host: str, port: int) -> list[str]:
    """Return the addresses of a host.

    A separate thread looks them up, since the look-up cannot be interrupted. If it takes too long,
    the thread is left behind, and ends with the timeouts of the system's resolver. All callers
    that need the host meanwhile wait for that one thread.
    """
    mine: Future[list[str] | OSError] = Future()

    def ask() -> None:
        answer: list[str] | OSError
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            answer = list(dict.fromkeys(str(address[0]) for *_, address in found))
        except OSError as error:
            answer = error
        except UnicodeError as error:
            answer = OSError(f"{host!r} is not a valid host name: {error}")
        finally:
            _look_ups.pop((host, port), None)
        mine.set_result(answer)

    running = _look_ups.setdefault((host, port), mine)
    if running is mine:
        fork_gate.Thread(target=ask, daemon=True, name=f"look-up of {host}").start()
    try:
        answer = running.result(timeout=_at_most(None, httpcore.ConnectTimeout))
    except TimeoutError:
        raise httpcore.ConnectTimeout(f"The look-up of {host} took too long.") from None
    if isinstance(answer, OSError):
        raise httpcore.ConnectError(str(answer)) from answer
    return answer.copy()
