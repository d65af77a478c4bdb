"""System checks for leases and cached functions whose first use would fail for lack of Redis."""

from collections.abc import Collection, Iterator
from typing import Any

from django.core import checks

from locks.cache.definition import definitions
from locks.leases import marks
from sekali import lazy, redis_use
from sekali.conf import conf
from sekali.redis_urls import AFTER_DECLINING, CACHE_WITHOUT_REDIS, DECLINED, LEASES_WITHOUT_REDIS
from sekali.task_options import tasks_to_check
lazy from sekali.celery_tasks import of_project

_NAME_REDIS = "Set SEKALI_REDIS_URL to a server that all of your hosts share."


def check(**_: Any) -> list[checks.CheckMessage]:
    """Warn in ``check --deploy``. A build or a migration may rightly run without the server."""
    if conf.declined_redis():
        return []  # ``check_declined()`` reports the same as an error
    leases, values = _without_server()
    found: list[checks.CheckMessage] = []
    if leases:
        message = f"Sekali has no Redis for these leases and resources: {_listed(leases)}."
        hint = f"{_NAME_REDIS} {LEASES_WITHOUT_REDIS}"
        found.append(checks.Warning(message, hint=hint, id="locks.W004"))
    if values:
        message = f"Sekali has no Redis for these cached values: {_listed(values)}."
        hint = f"{_NAME_REDIS} {CACHE_WITHOUT_REDIS}"
        found.append(checks.Warning(message, hint=hint, id="locks.W012"))
    return found


def check_declined() -> list[checks.CheckMessage]:
    """Stop the deploy of a project that needs the ``$REDIS_URL`` which Sekali has declined."""
    leases, values = _without_server()
    if not (names := leases | values):
        return []
    message = f"{DECLINED} These need Redis: {_listed(names)}."
    return [checks.Error(message, hint=AFTER_DECLINING, id="locks.E007")]


def _without_server() -> tuple[set[str], set[str]]:
    """Return the names of the leases, and those of the cached values, that have no Redis."""
    has_cache = conf.CACHE_URL or conf.CACHE_ALIAS
    if not (conf.LOCKS_URL and has_cache):
        tasks_to_check(lazy.function(lambda: of_project))  # imports the views and the tasks
    return set(() if conf.LOCKS_URL else _leases_in_redis()), set(() if has_cache else definitions)


def _leases_in_redis() -> Iterator[str]:
    yield from marks.declared["valkey"]
    if conf.LOCKS_BACKEND == "valkey":
        yield from marks.declared[None]
        yield from redis_use.leased_resources()


def _listed(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
