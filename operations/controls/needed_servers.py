"""Which servers a project needs besides PostgreSQL.

With only ``make_durable()`` it needs its own broker, whichever that is, and no Redis.
"""

import os

from locks.cache.definition import definitions
from operations.dependencies import dependency
from operations.kinds import registry
from operations.states import deployments
from sekali.conf import conf

#: The server to which the settings point by default. A broker there proves that it exists.
_DEFAULT = "redis://localhost:6379/"


def needs_own_broker() -> bool:
    """Whether ``sekali_worker`` has work, for which it is woken through ``SEKALI_BROKER_URL``."""
    return not deployments.applications or bool(registry.pulled_kinds())


def uses_cache() -> bool:
    """Whether the project has declared a cache entry."""
    return bool(definitions)


def uses_redis() -> bool:
    """Whether the project has named a Redis for Sekali, or has a feature that needs one."""
    return (
        needs_own_broker()
        or any(map(conf.is_given, ("SEKALI_REDIS_URL", "LOCKS_URL", "CACHE_URL")))
        or (conf.LOCKS_BACKEND != "postgres" and any(kind.resource for kind in registry.kinds()))
        or uses_cache()
        or bool(dependency.names())
    )


def needs_redis() -> bool:
    """Whether a Redis may be asked. A server that is there anyway keeps our counters."""
    return (
        uses_redis()
        or os.getenv("REDIS_URL") == conf.LOCKS_URL
        or any(address.startswith(_DEFAULT) for address in deployments.addresses())
    )
