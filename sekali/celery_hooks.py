"""Lists the *hooks*, the private names of Celery and kombu that Sekali uses, and checks them.

Celery may drop such a name in any release. A worker would then fail with an unrelated error, or
silently skip a method that Sekali has overridden. So each worker checks at start-up that its hooks
exist. Attributes of objects that are created later, such as the pool, can't be checked.

A test compares these lists with ``docs/reference/hooks.md``.
"""

import inspect
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from importlib import import_module, metadata
from typing import Any

from django.core.exceptions import ImproperlyConfigured

#: The oldest and the newest version of Celery and kombu that the tests have run with.
TESTED = ("5.6", "5.7")


def _names(owner: str, names: str) -> list[str]:
    """Return the space-separated ``names``, each prefixed with ``owner``.

    A hook is written as ``module:Class.name``, ``module:function(parameter)`` or ``<app>:name``.
    The last form is for a name that only an instance has.
    """
    return [f"{owner}{name}" for name in names.split()]


_DISCOVERY = (
    *_names("celery._state:", "_get_active_apps _on_app_finalizers _tls default_app"),
    *_names("celery.utils.dispatch:Signal.", "_live_receivers"),
    *_names("celery.app.base:Celery.", "_autodiscover_tasks"),
    *_names("<app>:", "_fixups _pending _tasks"),
)

#: The private names that a worker needs, for stored tasks and for operations.
CELERY_WORKER = (
    *_DISCOVERY,
    *_names("celery.concurrency.asynpool:AsynPool.", "_repopulate_pool register_with_event_loop"),
    *_names("celery.concurrency.asynpool:AsynPool.", "_on_soft_timeout _on_hard_timeout"),
    *_names("celery._state:", "push_current_task pop_current_task"),
    *_names("celery.app.base:Celery.", "send_task control_cls _get_backend _backend"),
    *_names("celery.app.task:Task.", "retry _get_exec_options __trace__ request_stack"),
    *_names("celery.app.task:Task.", "apply update_state"),
    *_names("celery.app.autoretry:", "add_autoretry_behaviour"),
    *_names("celery.app.trace:", "build_tracer TraceInfo trace_ok_t"),
    *_names("celery.app.trace:TraceInfo.", "handle_error_state"),
    *_names("celery.backends.base:Backend.", "on_task_call mark_as_done chord_error_from_stack"),
    *_names("celery.backends.base:Backend.", "apply_chord set_chord_size on_chord_part_return"),
    *_names("celery.backends.asynchronous:AsyncBackendMixin.", "wait_for_pending iter_native"),
    *_names("celery.backends.base:SyncBackendMixin.", "wait_for_pending iter_native"),
    *_names("celery.backends.base:Backend.", "add_to_chord mark_as_failure"),
    *_names("celery.backends.", "base:Backend._sleep redis:RedisBackend.on_connection_error"),
    *_names("celery.beat:Scheduler.", "reserve apply_async"),
    *_names("celery.canvas:", "group.apply_async Signature.delay Signature.TYPES"),
    *_names("celery.contrib.django.task:DjangoTask.", "delay_on_commit apply_async_on_commit"),
    *_names("celery.fixups.django:DjangoFixup.", "on_import_modules"),
    *_names("celery.fixups.django:DjangoWorkerFixup.", "_close_database"),
    *_names("celery.loaders.base:BaseLoader.", "override_backends"),
    *_names("celery.local:Proxy.", "_get_current_object"),
    *_names("celery.result:AsyncResult.", "_maybe_set_cache forget"),
    *_names("celery.worker.consumer:Consumer.", "update_strategies on_unknown_task"),
    *_names("celery.worker.consumer:Consumer.", "create_task_handler"),
    *_names("celery.worker.request:Request.", "on_accepted on_failure on_timeout cancel reject"),
    *_names("celery.worker.request:Request.", "_already_revoked _announce_revoked maybe_expire"),
    *_names("celery.worker.request:Request.", "_already_cancelled _announce_cancelled"),
    *_names("celery.worker.request:Request.", "send_event execute_using_pool _request_dict"),
    *_names("celery.worker.request:", "create_request_cls Request.terminate"),
    *_names("celery.worker.state:", "task_reserved task_ready"),
    *_names("celery.worker.state:", "requests reserved_requests active_requests"),
    *_names("celery.worker.state:", "should_stop should_terminate revoked._data"),
    *_names("celery.worker.strategy:", "hybrid_to_proto2"),
    *_names("kombu.connection:Connection.", "_reraise_as_library_errors declared_entities"),
    *_names("<app>:", "fixups"),
    *_names("<consumer>:", "strategies task_buckets"),
)

#: The private names that ``make_durable()`` needs to keep a task's database connection open.
KEPT_SESSIONS = (
    "django.db.backends.postgresql.base:DatabaseWrapper.get_new_connection(conn_params)",
    "psycopg:Connection._connect_attempt(conninfo) or psycopg:Connection._connect_gen(conninfo)",
    "psycopg.generators:execute",
)


def missing(hooks: Iterable[str], **instances: Any) -> list[str]:
    return [hook.replace(":", ".") for hook in hooks if not _exists(hook, instances)]


def refusal(hooks: Iterable[str], **instances: Any) -> str:
    """Return why Sekali cannot work with the installed Celery, or "" if no hook is missing.

    :param instances: the ``app`` and the ``consumer``. The hooks of one that is not given are not
        checked
    """
    if not (names := missing(hooks, **instances)):
        return ""
    oldest, newest = TESTED
    return (
        f"Sekali uses {', '.join(names)}, which Celery "
        f"{metadata.version('celery')} with kombu {metadata.version('kombu')} does not have. "
        f"It was tested with their versions {oldest} to {newest}. "
        f"Install 'celery=={newest}.*' and 'kombu=={newest}.*', or upgrade Sekali."
    )


def require(hooks: Iterable[str], **instances: Any) -> None:
    """Raise ``SystemExit`` if a hook is missing. Celery would log other exceptions and go on."""
    if why := refusal(hooks, **instances):
        raise SystemExit(why)


@contextmanager
def explaining(hooks: Iterable[str], **instances: Any) -> Iterator[None]:
    """Explain an ``ImportError`` or ``AttributeError`` in the block by naming missing hooks.

    This is for code that uses hooks before a worker can check them.

    :raises ImproperlyConfigured: the block has failed, and a hook is missing
    """
    try:
        yield
    except (ImportError, AttributeError) as error:
        if why := refusal(hooks, **instances):
            raise ImproperlyConfigured(why) from error
        raise


def _exists(hook: str, instances: dict[str, Any]) -> bool:
    if " or " in hook:
        return any(_exists(each, instances) for each in hook.split(" or "))
    owner, _, rest = hook.partition(":")
    path, _, parameter = rest.removesuffix(")").partition("(")
    if owner.startswith("<"):
        instance = instances.get(owner.strip("<>"))
        return instance is None or hasattr(instance, path)
    try:
        found: Any = reduce(getattr, path.split("."), import_module(owner))
    except (ImportError, AttributeError):
        return False
    return not parameter or _takes(found, parameter)


def _takes(function: Any, parameter: str) -> bool:
    """Return whether the function accepts this parameter.

    ``**kwargs`` counts too, since a wrapper such as Sentry's passes arguments on without naming
    them.
    """
    parameters = inspect.signature(function).parameters.values()
    return any(each.name == parameter or each.kind is each.VAR_KEYWORD for each in parameters)
