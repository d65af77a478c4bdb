"""Finds the project's Celery applications that lack ``make_durable()``, and need it.

Celery copies each task into every application of a process. So a project may declare its tasks on
one application and start its worker with another, and then both must be durable.
"""

import sys
from contextlib import suppress
from typing import Any

from celery import _state
from celery.local import PromiseProxy, Proxy

from operations.celery.calls import addresses
from operations.celery.tasks import durability
from sekali import celery_tasks


def without_make_durable() -> list[Any]:
    """Return the project's applications that lack ``make_durable()``, if another one has it."""
    found = list(_state._get_active_apps()) if durability.applications else []
    return [app for app in found if app not in durability.applications and _is_of_project(app)]


def _is_of_project(app: Any) -> bool:
    """Return whether the application is the project's, and not Sekali's or Celery's fallback."""
    # A starting worker replaces ``default_app``, so also recognize the fallback by its arguments.
    is_bare = not (app.fixups or app.set_as_current)
    is_fallback = app.main == "default" and (app is _state.default_app or is_bare)
    return not is_fallback and not hasattr(app, "is_of_sekali")


def shares_broker(app: Any) -> bool:
    """Return whether this application's workers read a broker to which stored calls are sent."""
    address = addresses.address_of(app)
    return not address.startswith("memory:") and address in map(
        addresses.address_of, list(durability.applications)
    )


def bypassing(task: Any) -> Any:
    """Return the application without ``make_durable()`` through which this task is called.

    :returns: None if there is none, or if the task would not be stored in any case
    """
    if not durability.is_durable(task):
        return None
    app = _declaring(task)
    return app if app in without_make_durable() else None


def tasks_needing_row(app: Any) -> list[str]:
    """Return the tasks that are called through this application, and whose options need a row."""
    needing_row = filter(durability.options_needing_row, celery_tasks.of_project([app]))
    return [task.name for task in needing_row if _declaring(task) is app]


def _declaring(task: Any) -> Any:
    """Return the application of the task object that callers import from its module, or None."""
    declared = getattr(sys.modules.get(task.__module__), type(task).__name__, None)
    # A ``shared_task`` uses the current application. Reading its ``app`` would finalize that
    # application.
    if type(declared) is Proxy:
        return _state.get_current_app()
    if type(declared) is PromiseProxy or hasattr(type(declared), "apply_async"):
        # Ignore the ``RuntimeError`` from an application that has ``autofinalize=False`` and is not
        # finalized yet. The task's application is then unknown.
        with suppress(RuntimeError):
            return durability.app_of(declared)
    return None


def name_of(app: Any) -> str:
    """Return the application's name and a variable that holds it, since names may repeat."""
    holders = (
        f"{name}.{variable}"
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] not in ("celery", "__main__")
        for variable, value in list(getattr(module, "__dict__", {}).items())
        if value is app
    )
    holder = min(holders, key=len, default="")
    return f"{app.main!r} ({holder})" if holder else repr(app.main)
