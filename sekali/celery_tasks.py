"""Finds the project's Celery tasks, without preparing the process to be a worker."""

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from celery import _state, signals
from celery.local import maybe_evaluate

from sekali.discovery import is_installed

#: The modules of ``shared_task`` and ``app.task``. Their callbacks, which create the tasks, are
#: safe to run early and again at ``finalize()``.
_DECORATORS = ("celery.app", "celery.app.base")


def create_tasks(app: Any) -> dict[str, Any]:
    # Create the tasks without finalize(), which would also send ``on_after_finalize``. Modules that
    # beat has yet to import would miss that signal, and lose their schedules.
    if app.autofinalize and not app.finalized:
        for create in list(_state._on_app_finalizers):
            if create.__module__ in _DECORATORS:
                create(app)
        # Create the tasks with ``shared=False`` by evaluating their lazy proxies. Those tasks have
        # no callback in ``_on_app_finalizers``.
        for task in list(app._pending):
            maybe_evaluate(task)
    return dict(app._tasks)


def autodiscover(app: Any) -> None:
    """Do what ``autodiscover_tasks()`` has put off until a worker sends ``import_modules``.

    The signal itself is not sent, because its other receivers prepare a worker, which this process
    may not be.
    """
    for receiver in signals.import_modules._live_receivers(app):
        if getattr(receiver, "fun", None) == app._autodiscover_tasks:
            receiver()


def of_project(applications: Iterable[Any] = (), *, may_import: bool = False) -> list[Any]:
    """Return the tasks that are not a library's, sorted by name.

    :param applications: by default, the current application
    :param may_import: first import the modules of ``autodiscover_tasks()``, as far as they load
    """
    found: dict[str, Any] = {}
    for app in list(applications) or [_state.get_current_app()]:
        if may_import:
            with suppress(Exception, SystemExit):  # a worker's module may not load on this host
                autodiscover(app)
        with suppress(Exception):  # so may a task's base class, or Celery's configuration
            found |= {task.name: task for task in create_tasks(app).values()}
    return [task for _, task in sorted(found.items()) if _is_of_project(task)]


def _is_of_project(task: Any) -> bool:
    file = getattr(sys.modules.get(task.__module__), "__file__", None)
    return bool(file and not is_installed(file))
