"""Connections to a Valkey or Redis server, directly or through Redis Sentinel.

``sentinel://[:PASSWORD@]HOST:PORT/DATABASE?master_name=NAME`` is the address of a sentinel. Further
sentinels follow after semicolons. With ``sentinels://``, both the sentinels and the servers use
TLS. Each new connection asks the sentinels for the master, and so follows a failover. The options
``sentinel_username`` and ``sentinel_password`` are for sentinels that require a login.
"""

from typing import Any, Self
from urllib.parse import urlsplit

import redis
from redis.connection import ConnectionPool, SSLConnection, parse_url
from redis.sentinel import Sentinel, SentinelConnectionPool

from sekali.annotations import signature_of
from sekali.conf import conf
from sekali.redis_urls import NO_REDIS, completed, uses_tls

_PORT = 26379
_MASTER = "mymaster"
#: Options of a connection to the master that are also used for the sentinels.
_SHARED = ("socket_", "ssl", "retry")
_ONLY_TCP = ("socket_keepalive", "socket_connect_timeout")
#: Default options, where this version of redis-py has them. RESP2 gives replies the same form in
#: every version, and without ``driver_info`` a new connection needs no extra round trips.
_DEFAULTS = {
    name: value
    for name, value in {"protocol": 2, "driver_info": None}.items()
    if name in signature_of(redis.Redis.__init__).parameters
}


class MasterPool(SentinelConnectionPool):
    """Connections to the master. It can be the ``CONNECTION_POOL_CLASS`` of django-redis."""

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        parts = [
            parse_url(part.replace("sentinel", "redis", 1))  # type: ignore[no-untyped-call]
            for part in url.split(";")
        ]
        addresses = [(part.pop("host"), part.pop("port", _PORT)) for part in parts]
        for part in parts:
            options = {**part, **options}
        if options.pop("connection_class", None) is SSLConnection:
            options["ssl"] = True
        # Unless ``sentinel_kwargs`` is given, sentinels get the master's socket, TLS and retry
        # options.
        shared = {name: value for name, value in options.items() if name.startswith(_SHARED)}
        for name in ("username", "password"):
            if login := options.pop(f"sentinel_{name}", None):
                shared[name] = login
        sentinels = Sentinel(addresses, sentinel_kwargs=options.pop("sentinel_kwargs", shared))
        return cls(options.pop("master_name", _MASTER), sentinels, **options)


def place_of(url: str) -> str:
    """Return a URL's hosts and ports without the password, such as "redis:6379", for logs."""
    if url.startswith("unix"):
        return urlsplit(url).path
    return ", ".join(urlsplit(part).netloc.rpartition("@")[2] for part in url.split(";"))


def pool_for(url: str, **options: Any) -> ConnectionPool:
    """Return a pool for a Redis or Sentinel URL. ``options`` are passed to redis-py."""
    if not url:
        raise redis.ConnectionError(NO_REDIS)
    url, options = completed(url, conf), _DEFAULTS | options
    if url.startswith("unix"):
        options = {name: value for name, value in options.items() if name not in _ONLY_TCP}
    if uses_tls(url) or options.get("ssl"):
        # With TLS, let redis-py send its driver info after all. Without that first round trip,
        # redis-py mistakes TLS session tickets for an unread reply.
        options.pop("driver_info", None)
    if url.startswith("sentinel"):
        return MasterPool.from_url(url, **options)
    return ConnectionPool.from_url(url, **options)


def client_for(url: str, **options: Any) -> redis.Redis:
    """Return a client for a Redis or Sentinel URL. ``options`` are passed to redis-py."""
    client = redis.Redis(connection_pool=pool_for(url, **options))
    client.auto_close_connection_pool = True
    return client
