"""The options of the shop's connections, for ``DATABASES`` and ``CACHES``."""

from typing import Any

from django.core.exceptions import ImproperlyConfigured
from redis.backoff import NoBackoff
from redis.retry import Retry

from config import readers
from config.variables import environment
from sekali import env
from sekali.in_memory import is_in_memory
from sekali.redis_urls import completed

env.topic("Transactions")

_isolation = readers.choice(
    "SEKALI_DATABASE_ISOLATION"
    if readers.is_set("SEKALI_DATABASE_ISOLATION")
    else "DATABASE_ISOLATION",
    "read committed",
    ("read committed", "repeatable read", "serializable"),
    "The isolation level of transactions. Only the role api may raise it.",
)
if _isolation != "read committed" and environment.SEKALI_ROLE != "api":
    raise ImproperlyConfigured(
        "DATABASE_ISOLATION may be stricter than 'read committed' only for the role api, because "
        "workers and dispatchers must see each other's commits at once."
    )

_server_settings = {
    "default_transaction_isolation": _isolation.replace(" ", r"\ "),
    "lock_timeout": f"{environment.DATABASE_LOCK_TIMEOUT * 1000:.0f}",
    "idle_in_transaction_session_timeout": round(
        environment.DATABASE_IDLE_IN_TRANSACTION_TIMEOUT * 1000
    ),
}
_statement_timeout = environment.DATABASE_STATEMENT_TIMEOUT
if environment.SEKALI_ROLE == "exporter":  # finish well within Prometheus's scrape timeout of 10 s
    _statement_timeout = min(_statement_timeout, 4.0)
if environment.SEKALI_ROLE != "manage":
    _server_settings["statement_timeout"] = f"{_statement_timeout * 1000:.0f}"

_startup_options = " ".join(f"-c {name}={value}" for name, value in _server_settings.items())

#: For ``DATABASES["default"]``. Connections are kept for the life of a thread. Nothing probes them
#: before use: the first statement of a request or of an attempt is safe to repeat, and is repeated
#: on a new connection when the old one turns out to be dead.
DATABASE_CONNECTION: dict[str, Any] = {
    "ATOMIC_REQUESTS": False,
    # Server-side cursors don't work behind a transaction pooler.
    "DISABLE_SERVER_SIDE_CURSORS": environment.DATABASE_POOLED,
    "CONN_MAX_AGE": None,
    "OPTIONS": {
        "application_name": f"sekali-{environment.SEKALI_ROLE}",
        **({} if environment.DATABASE_POOLED else {"options": _startup_options}),
        # Give workers and dispatchers time to reach a slow server, but let a web request fail soon.
        "connect_timeout": 10 if environment.SEKALI_ROLE in ("worker", "dispatcher") else 3,
        "keepalives_idle": 10,
        "keepalives_interval": 5,
        "keepalives_count": 3,
        "tcp_user_timeout": 20_000,
    },
}

CACHES: dict[str, Any] = {
    "default": {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": completed(environment.CACHE_URL, environment),
        "KEY_PREFIX": "sekali",
        "OPTIONS": {
            "SOCKET_CONNECT_TIMEOUT": environment.CACHE_TIMEOUT,
            "SOCKET_TIMEOUT": environment.CACHE_TIMEOUT,
            "SERIALIZER": "django_redis.serializers.json.JSONSerializer",
            "CONNECTION_POOL_KWARGS": {
                # Don't retry, since a reader can load the value from the database instead.
                "retry": Retry(NoBackoff(), 0),
                "protocol": 2,
                **({} if environment.CACHE_URL.startswith("unix") else {"socket_keepalive": True}),
                "max_connections": 1000,
            },
            **(
                {"CONNECTION_POOL_CLASS": "locks.sentinel.MasterPool"}
                if environment.CACHE_URL.startswith("sentinel")
                else {}
            ),
        },
    }
}
if is_in_memory(environment.CACHE_URL):
    CACHES["default"] = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
