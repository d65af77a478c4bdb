"""Tells which servers a project needs besides PostgreSQL.

A project that only uses ``make_durable()`` needs its own Celery broker, and no Redis for Sekali.
"""

import os

from locks.cache.definition import definitions
from operations.dependencies import dependency
from operations.kinds import registry
from operations.states import deployments
from sekali.conf import conf

#: The Redis that Sekali's settings use by default. If the project's broker is there, that Redis
#: exists.
_DEFAULT = "redis://localhost:6379/"


def needs_own_broker() -> bool:
    """Return whether the project needs ``SEKALI_BROKER_URL``, which wakes ``sekali_worker``."""
    return not deployments.applications or bool(registry.pulled_kinds())


def uses_cache() -> bool:
    """Return whether the project has declared a cache entry."""
    return bool(definitions)


def uses_redis() -> bool:
    """Return whether the project has set a Redis for Sekali, or uses a feature that needs one."""
    return (
        needs_own_broker()
        or any(map(conf.is_given, ("SEKALI_REDIS_URL", "LOCKS_URL", "CACHE_URL")))
        or (conf.LOCKS_BACKEND != "postgres" and any(kind.resource for kind in registry.kinds()))
        or uses_cache()
        or bool(dependency.names())
    )


def needs_redis() -> bool:
    """Return whether Sekali may contact Redis.

    Even if no feature needs Redis, Sekali keeps its counters in one that is known to exist.
    """
    return (
        uses_redis()
        or os.getenv("REDIS_URL") == conf.LOCKS_URL
        or any(address.startswith(_DEFAULT) for address in deployments.addresses())
    )
