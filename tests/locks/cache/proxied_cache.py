"""A proxy before the cache server, which can disturb the connection."""

from collections.abc import Iterator
from contextlib import contextmanager

from pytest_django import Settings

from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.timeouts import GENEROUS

#: The cache's time-out in seconds: while it responds, and while a test makes it silent.
PATIENT, HASTY = GENEROUS["CACHE_TIMEOUT"], 1


class _CacheProxy(Proxy):
    """Shortens the time-out from a fault that loses calls until ``heal``."""

    def __init__(self, url: str, settings: Settings) -> None:
        super().__init__(url)
        self._settings = settings

    def drop_request(self, match: bytes = b"") -> None:
        self._settings.SEKALI_CACHE_TIMEOUT = HASTY
        super().drop_request(match)

    def drop_reply(self, match: bytes = b"") -> None:
        self._settings.SEKALI_CACHE_TIMEOUT = HASTY
        super().drop_reply(match)

    def black_hole(self) -> None:
        self._settings.SEKALI_CACHE_TIMEOUT = HASTY
        super().black_hole()

    def heal(self) -> None:
        super().heal()
        self._settings.SEKALI_CACHE_TIMEOUT = PATIENT


@contextmanager
def proxied_cache(server: ValkeyServer, settings: Settings, *, rest: float) -> Iterator[Proxy]:
    """Django uses this cache server through the proxy.

    :param rest: seconds for which a process leaves a cache alone that did not answer
    """
    settings.SEKALI_CACHE_REST = rest
    with _CacheProxy(server.url, settings) as proxy:
        settings.SEKALI_CACHE_ALIAS, settings.SEKALI_CACHE_URL = "", proxy.url
        yield proxy
