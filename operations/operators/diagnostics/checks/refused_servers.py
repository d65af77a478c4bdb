"""Finds the servers that this process cannot connect to, and says why, without passwords."""

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from django.db import DatabaseError, connection
from redis.backoff import NoBackoff
from redis.exceptions import RedisError
from redis.retry import Retry

from locks.sentinel import client_for
from operations.calling.broker.errors import BrokerUnavailable
from operations.engine.broker import get_broker
from operations.observability import logs
from operations.observability.redaction import redact
from sekali.conf import conf
from sekali.in_memory import is_in_memory

log = logs.get_logger(__name__)

#: Seconds to wait for the server of the leases, and for that of the cache.
TIMEOUT = 1.0


class Refusal(NamedTuple):
    """A failed connection to a server.

    :param setting: the environment variable that names the server
    :param address: the server's URL, without the password
    """

    setting: str
    address: str
    reason: str

    def __str__(self) -> str:
        return f"{self.setting} {self.address} is refused: {self.reason}"


def refusals(besides: Collection[str] = ()) -> Iterator[Refusal]:
    """Connect to each server once, and yield the failures. A silent server takes some seconds.

    :param besides: environment variables whose servers are not asked
    """
    database = connection.settings_dict
    place = f"{database['HOST'] or 'localhost'}:{database['PORT'] or 5432}/{database['NAME']}"
    servers: tuple[tuple[str, str, Callable[[], object]], ...] = (
        ("DATABASE_URL", f"postgresql://{database['USER']}@{place}", _ask_database),
        ("BROKER_URL", conf.BROKER_URL, lambda: get_broker().ping()),
        ("LOCKS_URL", conf.LOCKS_URL, lambda: _ask_valkey(conf.LOCKS_URL)),
        ("CACHE_URL", conf.CACHE_URL, lambda: _ask_valkey(conf.CACHE_URL)),
    )
    for setting, address, ask in servers:
        if setting in besides or not address or is_in_memory(address):
            continue
        try:
            ask()
        except (DatabaseError, BrokerUnavailable, RedisError, OSError) as error:
            # Keep only the first line of the error, which PostgreSQL repeats on further lines.
            reason = str(error).strip().partition("\n")[0] or type(error).__name__
            yield Refusal(setting, redact(address), redact(reason))


def log_refusals(besides: Collection[str] = ()) -> None:
    """Log each server that is unreachable at startup. Later outages are logged where they occur."""
    for refusal in refusals(besides):
        log.error("server_refuses", extra=refusal._asdict())


def _ask_database() -> None:
    try:
        connection.ensure_connection()
    finally:
        connection.close()


def _ask_valkey(url: str) -> None:
    options: dict[str, Any] = {"socket_timeout": TIMEOUT, "socket_connect_timeout": TIMEOUT}
    with client_for(url, retry=Retry(NoBackoff(), 0), **options) as client:
        client.ping()
