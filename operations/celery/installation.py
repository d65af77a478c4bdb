"""The parts of ``make_durable()`` that need ``django.db``, and so are imported later."""

import inspect
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from celery import Celery, signals
from kombu.exceptions import EncodeError

from locks.cache import running_calls
from operations.celery import celery_hooks, checks
from operations.celery.application import make_durable
from operations.celery.caller import (
    call_path,
    groups,
    hooks,
    ignored_options,
    keyed_views,
    left_out,
)
from operations.celery.calls import addresses, signatures
from operations.celery.canvas import chords
from operations.celery.tasks import declaration, discovery, durability, missing, other_applications
from operations.formats import nesting
from operations.observability import logs
from sekali import in_memory, lazy

log = logs.get_logger(__name__)

#: The options that ``send_task()`` also takes by position.
_POSITIONAL = list(inspect.signature(Celery.send_task).parameters)[4:]
_misplaced_options = lazy.function("operations.celery.main.misplaced_options:misplaced_options")
_check_versions = lazy.function("operations.celery.library_versions:check_versions")


def complete(app: Any) -> None:
    """Add the wrappers that no call needs until Django is set up. Don't read ``app.conf`` here."""
    hooks.install()
    chords.install(app)
    addresses.add(app)
    discovery.add(app)


def on_worker_init(sender: Any, **_: Any) -> None:
    """Check a starting worker of any application, before Celery creates its bootsteps."""
    app = sender.app
    if hasattr(app, "is_of_sekali"):
        _log_checks(in_memory.check_servers())  # its command has made the other checks
        return
    is_durable = app in durability.applications
    is_reached = not left_out.why_without_store(app) and other_applications.shares_broker(app)
    if is_durable or is_reached:
        celery_hooks.require(celery_hooks.CELERY_WORKER)
    warnings = [*_check_versions(), *checks.check_applications(), *in_memory.check_servers()]
    if is_reached and not is_durable:
        # This application shares a broker with a durable one, so make its worker claim stored calls
        # too. Otherwise it would run them without recording that, and they would be sent again.
        make_durable(app, only=[], reuse_connections=False)

    def after_setup(**_: Any) -> None:
        """Log the warnings. The worker now has its logging, and has not taken a message yet."""
        _log_checks((*warnings, *(_misplaced_options(app) if is_durable else ())))
        if app in durability.applications:
            _check_reuse(app)

    signals.celeryd_after_setup.connect(after_setup, sender=sender.hostname, weak=False)


def _log_checks(warnings: Iterable[Any]) -> None:
    for each in warnings:
        if not each.is_silenced():
            about = {"check": each.id, "reason": each.msg, "hint": each.hint}
            log.warning("system_check", extra=about)


def _check_reuse(app: Any) -> None:
    """Switch off ``reuse_connections``, with a warning, if a library lacks a name that it needs.

    The worker then connects anew for every task, and otherwise runs as usual.
    """
    chosen = durability.applications[app]
    if chosen.reuse_connections and (missing := celery_hooks.missing(celery_hooks.KEPT_SESSIONS)):
        durability.applications[app] = replace(chosen, reuse_connections=False)
        reason = f"The installed libraries do not have {', '.join(missing)}."
        log.warning("connections_not_reused", extra={"reason": reason})


@celery_hooks.explaining(celery_hooks.CELERY_WORKER)
def send_task(
    app: Any,
    patched: Any,
    name: str,
    args: Any = None,
    kwargs: Any = None,
    *more: Any,
    **options: Any,
) -> Any:
    # Look up the class's ``send_task()`` at each call, because Sentry and tests replace that method
    # after ``make_durable()`` has run.
    call = partial(patched or partial(type(app).send_task, app), name, args, kwargs)
    options |= zip(_POSITIONAL, more, strict=False)
    running_calls.before_call()
    own = call_path.take_own_options(options)
    call_path.strip_ticket(options)
    task, is_marked = options.get("task_type"), missing.is_marked(app, options)
    options.pop(missing.MARK, None)
    with addresses.knowing(app, groups.once(addresses.url_of, app)):
        if not (why := groups.once(left_out.why_without_store, app)):
            task = task or discovery.find(app, name)
            if task is None and is_marked:
                task = missing.placeholder(app, name)
            missing.mark_signatures(app, name, args, options)
            why = _why_left_to_celery(app, task, kwargs, options)
        if why:
            left_out.refuse_key(name, own, why)
            held = keyed_views.producer_for(app, task)
            if held and not (options.get("connection") or _has_other_broker(app, options)):
                options["producer"] = held
            return call(**options)
        if nesting.is_call_too_deep(args, kwargs, map(options.get, signatures.CARRYING)):
            raise EncodeError(f"{name}: {nesting.TOO_DEEP}")
        if "key" in own:
            declaration.declare_old_names(task, app.tasks)
        kind = groups.once(declaration.kind_of, task)
        return call_path.send(task, kind, own, options, call)


def _why_left_to_celery(app: Any, task: Any, kwargs: Any, options: dict[str, Any]) -> str:
    if task is not None and task.name in left_out.LOOPS and "task" in (kwargs or ()):
        # For ``map()`` and ``starmap()``, decide by the task that the loop calls.
        task = discovery.find(app, kwargs["task"]["task"])
        ignored_options.refuse_loop(task)
    if task is None:
        return "this project does not define the task"
    if not (isinstance(task, missing.Placeholder) or groups.once(durability.is_durable, task)):
        return "the task is left to Celery"
    # Check ``task_always_eager`` only for a direct ``send_task()``. A call with ``task_type`` comes
    # from ``apply_async()``, which has already checked that setting.
    if not options.get("task_type") and app.conf.task_always_eager:
        return left_out.IS_EAGER
    if _has_other_broker(app, options):
        return "it goes to another broker"
    if options.get("connection"):
        options["producer"] = app.amqp.Producer(options.pop("connection"), auto_declare=False)
    return ""


def _has_other_broker(app: Any, options: dict[str, Any]) -> bool:
    given = options.get("connection") or getattr(options.get("producer"), "connection", None)
    return bool(given and groups.once(_is_other_broker, app, given))


def _is_other_broker(app: Any, connection: Any) -> bool:
    return _address(connection) != _address(app.producer_pool.connections.connection)


def _address(connection: Any) -> tuple[Any, ...]:
    # Fill in the default host and port, so that a connection compares equal to its copies. kombu
    # fills them in when it copies a connection, such as for its pool.
    defaults = connection.transport.default_connection_params
    host = connection.hostname or defaults.get("hostname")
    hosts = connection.alt or (host, connection.port or defaults.get("port"))
    return connection.transport_cls, connection.virtual_host, *hosts
