"""Notices when a test reaches another server, and keeps an extra run from doing so.

Python's audit events show each connection that Python code opens, whatever a test has patched.
"""

import ipaddress
import socket
import ssl
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings

from operations.testing.faults.hooks import Hook, hooked
from sekali.conf import conf

_LOOKUPS = ("socket.getaddrinfo", "socket.gethostbyname")
_CONNECTIONS = ("socket.connect", "socket.sendto", "socket.sendmsg")
_PROGRAMS = ("subprocess.Popen", "os.system", "os.posix_spawn")
_EVENTS = frozenset((*_LOOKUPS, *_CONNECTIONS, *_PROGRAMS))
#: Tests may replace these two.
_resolve, _Socket = socket.getaddrinfo, socket.socket


class Guard:
    def __init__(self) -> None:
        self._reached: list[str] | None = None
        self._blocks = self._is_resolving = False
        sys.addaudithook(self._audit)

    @contextmanager
    def watching(self, reached: list[str], *, blocks: bool) -> Iterator[None]:
        """Add to ``reached`` the other servers which the block tries to reach."""
        self._reached, self._blocks = reached, blocks
        # A client may have kept its connection from an earlier test.
        senders = _Socket, ssl.SSLSocket
        hooks: list[Hook] = [(c, name, self._send) for c in senders for name in ("send", "sendall")]
        try:
            with hooked(hooks):
                yield
        finally:
            self._reached = None

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event not in _EVENTS or self._reached is None or self._is_resolving:
            return
        if event in _PROGRAMS:  # which could reach any server
            self._refuse("another program")
        elif event in _CONNECTIONS:
            self._check(args[1])
        elif not _is_local_lookup(args[0]) and args[0] not in {host for host, _ in _own_servers()}:
            self._refuse(str(args[0]))

    def _send(self, send: Any, sock: Any, *args: Any, **kwargs: Any) -> Any:
        address = None
        with suppress(OSError):
            address = sock.getpeername()
        self._check(address)
        return send(sock, *args, **kwargs)

    def _check(self, address: Any) -> None:
        if not address:  # one of a pair of sockets, as in an event loop
            return
        host, port = address[:2] if isinstance(address, tuple) else (address, "")
        for own, own_port in _own_servers():
            if str(port) == own_port and (host == own or host in self._addresses(own)):
                return
        self._refuse(f"{host}:{port}" if port else str(host))

    def _addresses(self, host: str) -> set[Any]:
        self._is_resolving = True
        try:
            return _addresses(host)
        finally:
            self._is_resolving = False

    def _refuse(self, server: str) -> None:
        if self._reached is not None:
            self._reached.append(server)
            if self._blocks:
                raise ConnectionRefusedError(f"--sekali-faults lets no extra run reach {server}.")


def _own_servers() -> Iterator[tuple[str, str]]:
    """Yield the host and port of each database and cache. A socket's path has no port."""
    if not settings.configured:
        return
    for database in settings.DATABASES.values():
        yield database.get("HOST") or "localhost", str(database.get("PORT") or 5432)
    locations = [conf.LOCKS_URL, conf.CACHE_URL]
    for each in settings.CACHES.values():
        location: Any = each.get("LOCATION") or []
        locations += (
            location.replace(";", ",").split(",") if isinstance(location, str) else location
        )
    for location in map(str, locations):
        with suppress(ValueError):
            url = urlsplit(location if "/" in location else f"//{location}")
            if url.hostname and (url.port or url.scheme):
                yield url.hostname, str(url.port or 6379)
            elif url.path:
                yield url.path, ""


@cache
def _addresses(host: str) -> set[Any]:
    try:
        return {info[4][0] for info in _resolve(host, None)}
    except OSError:
        return set()


def _is_local_lookup(host: Any) -> bool:
    """Return whether the name can be resolved without asking a server."""
    with suppress(ValueError):
        return bool(ipaddress.ip_address(str(host)))
    return host in (None, "", "localhost", socket.gethostname())
