"""Finds the Redis server of a project that hasn't set ``SEKALI_REDIS_URL``.

Celery's ``global_keyprefix`` shows that other installations may use the broker's database. Sekali's
keys have no such prefix, so that database is never the default.

Each function takes Django's settings. The Celery application isn't asked, because only some of the
processes may have imported it.
"""

import os
from contextlib import suppress
from urllib.parse import parse_qsl, urlsplit

_PREFIX = "global_keyprefix"


def find(settings: object) -> str:
    """Return ``$REDIS_URL``, or else the broker's URL if that is one Redis database, or ""."""
    if url := os.getenv("REDIS_URL"):
        return "" if declined(settings) else url
    broker = _broker(settings)
    is_one_redis = broker.startswith(("redis://", "rediss://")) and ";" not in broker
    return broker if is_one_redis and not _has_prefix(settings) else ""


def declined(settings: object) -> str:
    """Return ``$REDIS_URL`` if it names a database that the broker uses with a prefix, or ""."""
    url = os.getenv("REDIS_URL", "")
    if not url or url.startswith("memory:") or not _has_prefix(settings):
        return ""
    of_broker = set(map(database_of, _broker(settings).split(";")))
    return "" if of_broker.isdisjoint(map(database_of, url.split(";"))) else url


def database_of(url: str) -> tuple[str, int, str]:
    """Return the host, port and database of a Redis URL, for comparing it with another."""
    if not url.startswith("sentinel"):
        with suppress(ValueError):  # a port that isn't a number
            parts = urlsplit(url)
            query = dict(parse_qsl(parts.query))
            if parts.scheme in ("unix", "redis+socket"):
                return parts.path, 0, query.get("db") or query.get("virtual_host") or "0"
            host = "localhost" if parts.hostname == "127.0.0.1" else parts.hostname or ""
            return host, parts.port or 6379, query.get("db") or parts.path.strip("/") or "0"
    return url, 0, ""  # a Sentinel URL includes the master's name


def _broker(settings: object) -> str:
    """Return the URL of Celery's broker, or several that are separated by semicolons."""
    # As in Celery, the variable wins over the setting.
    broker = os.getenv("CELERY_BROKER_URL") or getattr(settings, "CELERY_BROKER_URL", "")
    return ";".join(broker) if isinstance(broker, list | tuple) else str(broker)


def _has_prefix(settings: object) -> bool:
    options = getattr(settings, "CELERY_BROKER_TRANSPORT_OPTIONS", None) or {}
    return bool(options.get(_PREFIX)) or _PREFIX in _broker(settings)
