"""Finds the task of a call, and hands the call back to Celery if it is not to be stored."""

from collections.abc import Callable
from typing import Any

from operations.celery.caller import groups, ignored_options, keyed_views, left_out
from operations.celery.tasks import discovery, durability, missing


def find_task(
    app: Any, name: str, args: Any, kwargs: Any, options: dict[str, Any]
) -> tuple[Any, str]:
    """Return the call's task or None, and why the call is left to Celery or an empty text."""
    task, is_marked = options.get("task_type"), missing.is_marked(app, options)
    options.pop(missing.MARK, None)
    if why := groups.once(left_out.why_without_store, app):
        return task, why
    left_out.has_stored = True
    task = task or discovery.find(app, name)
    if task is None and is_marked:
        task = missing.placeholder(app, name)
    missing.mark_signatures(app, name, args, options)
    return task, _why_left_to_celery(app, task, kwargs, options)


def leave_to_celery(app: Any, task: Any, options: dict[str, Any], call: Callable[..., Any]) -> Any:
    """Let Celery publish the call. In an ``@idempotent`` view, the message waits for the commit."""
    held = keyed_views.producer_for(app, task)
    if held and not (options.get("connection") or _has_other_broker(app, options)):
        options["producer"] = held
    return call(**options)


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
