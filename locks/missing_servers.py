"""A system check for leases and cached functions whose first use would fail for lack of Redis."""

from collections.abc import Collection, Iterator
from typing import Any

from django.core import checks

from locks.cache.definition import definitions
from locks.leases import marks
from sekali import lazy, redis_use
from sekali.conf import conf
from sekali.redis_urls import CACHE_WITHOUT_REDIS, LEASES_WITHOUT_REDIS
from sekali.task_options import tasks_to_check
lazy from sekali.celery_tasks import of_project

_NAME_REDIS = "Set SEKALI_REDIS_URL to a server that all of your hosts share."


def check(**_: Any) -> list[checks.CheckMessage]:
    """Warn in ``check --deploy``. A build or a migration may rightly run without the server."""
    has_cache = conf.CACHE_URL or conf.CACHE_ALIAS
    if conf.LOCKS_URL and has_cache:
        return []
    tasks_to_check(lazy.function(lambda: of_project))  # imports the views and the tasks
    found: list[checks.CheckMessage] = []
    if not conf.LOCKS_URL and (names := set(_leases_in_redis())):
        message = f"Sekali has no Redis for these leases and resources: {_listed(names)}."
        hint = f"{_NAME_REDIS} {LEASES_WITHOUT_REDIS}"
        found.append(checks.Warning(message, hint=hint, id="locks.W004"))
    if not has_cache and definitions:
        message = f"Sekali has no Redis for these cached values: {_listed(definitions)}."
        hint = f"{_NAME_REDIS} {CACHE_WITHOUT_REDIS}"
        found.append(checks.Warning(message, hint=hint, id="locks.W012"))
    return found


def _leases_in_redis() -> Iterator[str]:
    yield from marks.declared["valkey"]
    if conf.LOCKS_BACKEND == "valkey":
        yield from marks.declared[None]
        yield from redis_use.leased_resources()


def _listed(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
