"""The kinds of a task: one for its own queue, and one for each of ``sekali["queues"]``."""

import hashlib
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

from celery.app import routes
from celery.utils.time import rate
from django.core.exceptions import ImproperlyConfigured

from operations.attempts.claim import Claim
from operations.celery import codec, running
from operations.celery_kinds import CELERY_PREFIX, NO_LIMIT
from operations.errors import UnknownKind
from operations.kinds import Kind, registry
from operations.kinds.kind import names_in
from sekali.discovery import is_installed

#: What ``sekali=`` takes. For retries, time limits and schedules, Celery's own options apply.
OPTIONS = frozenset(
    {"atomic", "queues", "resource", "concurrency", "order", "on_dead", "unique", "debounce"}
    | {"max_delay", "rate", "rate_key", "expires", "dependencies", "invalidates", "personal"}
    | {"key_retention", "critical", "cancellable"}
)
#: The members of every payload. Parameters that a template names are copied beside them.
_MEMBERS = ("args", "kwargs", "celery")


def is_durable(task: Any) -> bool:
    return should_be_durable(task) and not is_incompatible_library(task)


def should_be_durable(task: Any) -> bool:
    return getattr(task, "sekali", False) is not False and is_of_project(task)


def is_incompatible_library(task: Any) -> bool:
    """A project can't change such a task, so it is left to Celery and not refused."""
    if codec.is_json(task.serializer):
        return False
    return is_installed(getattr(sys.modules.get(task.__module__), "__file__", None) or "")


def is_of_project(task: Any) -> bool:
    """The tasks of Celery and Sekali are in every application, and inherit its base class."""
    is_own = task.__module__.partition(".")[0] in ("operations", "locks")
    return not (is_own or task.name.startswith("celery."))


def options_of(task: Any) -> Mapping[str, Any]:
    return task.sekali if isinstance(task.sekali, Mapping) else {}


def kind_of(task: Any, queue: str | None = None) -> Kind | None:
    """The task's kind in this queue, or in its own; None if it has none there."""
    try:
        own = registry.get(_name(task))
    except UnknownKind:
        own = declare(task)
    if queue in (None, own.queue):
        return own
    return registry.get(_name(task, queue)) if queue in options_of(task).get("queues", ()) else None


def declare(task: Any) -> Kind:
    """Register the task's kinds, and return that of its own queue.

    :raises ImproperlyConfigured: the task cannot be durable as it is
    """
    if problem := next(problems_with(task), None):
        raise ImproperlyConfigured(f"Celery task {task.name!r}: {problem}")
    options: Any = dict(options_of(task))
    atomic, others = options.pop("atomic", False), options.pop("queues", ())
    hard, soft = time_limits(task)
    options |= {
        "atomic": False,  # the hooks of a failed task must outlast its transaction
        "incidental": ["celery"],
        "time_limit": hard or NO_LIMIT,
        "soft_time_limit": soft if soft and soft < (hard or NO_LIMIT) else NO_LIMIT,
    }
    if (
        "rate" not in options
        and rate(task.rate_limit)
        and not task.app.conf.worker_disable_rate_limits
    ):
        limit = str(task.rate_limit)
        options["rate"] = limit if "/" in limit else f"{limit}/s"
    if options.get("personal"):
        options["personal"] = [*options["personal"], *_MEMBERS]

    def handler(claim: Claim, **call: Any) -> Any:
        return running.run(task, claim, {name: call[name] for name in _MEMBERS}, atomic=atomic)

    names = "claim", *_MEMBERS, *sorted(_copied(task))
    handler.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in names]
    )

    def register(name: str, queue: str) -> Kind:
        return registry.register(name, handler, None, options | {"queue": queue}, again=True)

    for queue in others:
        register(_name(task, queue), queue)
    return register(_name(task), own_queue(task))


def problems_with(task: Any) -> Iterator[str]:
    """Why a task cannot be durable."""
    if is_incompatible_library(task):
        yield f"it stays with Celery, since its library serializes it with {task.serializer}."
    elif not codec.is_json(task.serializer):
        yield (
            f"its serializer is {task.serializer}, and operations store JSON. Use "
            "serializer='json', or leave the task to Celery with sekali=False."
        )
    if not hasattr(task, "sekali"):
        return
    if not isinstance(task.sekali, Mapping | bool | None):
        yield "sekali= takes a dictionary of options, or False."
    for name in sorted(options_of(task).keys() - OPTIONS):
        yield f"sekali= has no option {name!r}. Choose from: {', '.join(sorted(OPTIONS))}."
    if isinstance(options_of(task).get("queues"), str):
        yield "queues takes a list."
    if copied := _copied(task):
        for name in sorted(copied - (_parameters(task).parameters.keys() - {"claim", *_MEMBERS})):
            yield f"sekali= names {name!r}, which is not a parameter that it can use."


def time_limits(task: Any) -> tuple[float | None, float | None]:
    """The hard and the soft one. Celery 5.6 does not copy the settings to the task."""
    conf = task.app.conf
    return (
        task.time_limit or conf.task_time_limit,
        task.soft_time_limit or conf.task_soft_time_limit,
    )


def named_arguments(task: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    """The values for templates such as ``resource``."""
    if not (names := _copied(task)):
        return {}
    bound = _parameters(task).bind(*args, **kwargs)
    bound.apply_defaults()
    return {name: bound.arguments[name] for name in names}


def _copied(task: Any) -> set[str]:
    options = options_of(task)
    names = set(options.get("personal", ()))
    for option in ("resource", "unique", "rate_key"):
        names |= names_in(options.get(option, ""))
    for target in options.get("invalidates", ()):
        names |= target.fields
    own = names & {"id", "owner"}
    return names - (own - _parameters(task).parameters.keys()) if own else names


@cache
def _parameters(task: Any) -> inspect.Signature:
    return inspect.signature(getattr(task, "_orig_run", task.run))


def _name(task: Any, queue: str | None = None) -> str:
    name: str = CELERY_PREFIX + task.name + (f"@{queue}" if queue else "")
    if re.fullmatch(r"[!-~]{1,100}", name):
        return name
    return f"{re.sub(r'[^!-~]', '_', name)[:87]}~{hashlib.sha256(name.encode()).hexdigest()[:12]}"


class _Names(dict[str, str]):
    def __missing__(self, name: str) -> str:
        return name


def route(task: Any, options: Mapping[str, Any], args: Any, kwargs: Any) -> dict[str, Any]:
    """Apply ``task_routes``. ``queue`` becomes a name, or None for a route to an exchange."""
    conf = task.app.conf
    given = {name: value for name, value in options.items() if value is not None}
    # Not the application's router: Sekali's own application would fix its queues too early.
    router = routes.Router(routes.prepare(conf.task_routes), _Names(), app=task.app)
    routed: dict[str, Any] = router.route(dict(given), task.name, args, kwargs, task)
    queue = routed.get("queue")
    if "queue" not in given and given.keys() & {"exchange", "routing_key"}:
        queue = None
    return routed | {"queue": getattr(queue, "name", queue)}


def own_queue(task: Any) -> str:
    """Where a call without arguments and options goes."""
    queue = None
    with suppress(Exception):  # a router function may need the arguments
        queue = route(task, {"queue": getattr(task, "queue", None)}, (), {})["queue"]
    return str(queue or task.app.conf.task_default_queue)
