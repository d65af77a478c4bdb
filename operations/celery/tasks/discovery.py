"""Finds and registers the project's durable tasks, for workers, dispatchers and the admin."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from fnmatch import fnmatchcase
from functools import partial
from importlib import import_module
from typing import Any
from weakref import WeakSet

from celery import _state, signals
from celery.fixups.django import DjangoFixup
from django.apps import apps

from operations.celery.tasks import declaration, durability
from operations.observability import logs
from operations.store import housekeeping
from sekali import discovery
from sekali.celery_tasks import autodiscover, create_tasks

log = logs.get_logger(__name__)

#: The applications for which this process has imported what their workers import.
_searched: WeakSet[Any] = WeakSet()


def add(app: Any) -> None:
    """Register an application, so that its tasks are declared later and their retention applies.

    An application of ``make_durable()`` may be made after Django has started.
    """
    discovery.postponed.append(partial(_declare_all, app))
    housekeeping.further.add("operations.celery.dispatcher.retention.enforce")


def declare_at_start() -> None:
    """Register the durable tasks that are already known while Django starts."""
    for app in list(durability.applications):
        for module in (*app.conf.imports, *app.conf.include):
            try:
                import_module(module)
            except Exception as error:  # noqa: BLE001  (a worker's module may not load here)
                discovery.skipped[module] = f"{type(error).__name__}: {error}"
        declaration.declare_all(create_tasks(app))


def find(app: Any, name: str) -> Any:
    """Return the task of this name, or None.

    At the first unknown name, the project's task modules are imported, because a process may send a
    task that it has never imported.
    """
    if name not in app._tasks and app not in _searched and apps.ready:
        try:
            _listed_tasks(app)
        except Exception:
            log.exception("tasks_not_imported")
    return app._tasks.get(name)


def all_tasks(app: Any = None) -> dict[str, Any]:
    """Import what the project's own worker would import, and return its tasks by name.

    This sends ``import_modules``, as a worker does, so it is not for a web process.
    """
    app = app or _state.get_current_app()
    _searched.add(app)
    with _without_django_fixup(app):
        app.loader.import_default_modules()
    app.finalize()
    return dict(app.tasks)


@contextmanager
def _without_django_fixup(app: Any) -> Iterator[None]:
    """Disconnect Celery's Django fixup from ``import_modules`` inside the block.

    The fixup would set Django up again, which resets logging, and run the system checks again.
    """
    removed = [
        (fixup.on_import_modules, sender)
        for each in list(_state._get_active_apps())
        for fixup in each._fixups
        for sender in (app, None)  # Celery 5.6 connects the receiver without a sender
        if isinstance(fixup, DjangoFixup)
        and signals.import_modules.disconnect(fixup.on_import_modules, sender=sender)
    ]
    try:
        yield
    finally:
        for receiver, sender in removed:
            signals.import_modules.connect(receiver, sender=sender)


def _listed_tasks(app: Any) -> dict[str, Any]:
    """Import and return the tasks of ``autodiscover_tasks()``, ``imports`` and ``include``.

    Unlike :func:`all_tasks`, this runs no signal receiver that is meant for a worker.
    """
    _searched.add(app)
    autodiscover(app)
    for module in app.loader.default_modules:
        app.loader.import_task_module(module)
    app.finalize()
    return dict(app.tasks)


def tasks_to_choose_from(app: Any) -> dict[str, Any]:
    """Return the tasks to which ``only=`` and ``exclude=`` apply, by name, for the system checks.

    Task modules are imported only if there is a pattern to match, because every management command
    runs the checks.
    """
    chosen = durability.applications[app]
    if chosen.only or chosen.exclude:
        autodiscover(app)
    elif chosen.only is None:
        return {}
    return create_tasks(app)


def unmatched_patterns(app: Any, tasks: Iterable[str]) -> list[tuple[str, str, str]]:
    """Return the option, pattern and nearest task name for each pattern that matches no task."""
    chosen = durability.applications[app]
    patterns = [("only", each) for each in chosen.only or ()]
    patterns += [("exclude", each) for each in chosen.exclude]
    names = sorted(tasks)
    return [
        (option, pattern, _nearest(pattern, names))
        for option, pattern in patterns
        if not any(fnmatchcase(name, pattern) for name in names)
    ]


def _nearest(pattern: str, names: list[str]) -> str:
    """Return the task name that is most similar to a pattern, or "" if none is close.

    A wildcard stands for any length. So ``"billing.*"`` is compared only with the start of each
    name, and ``"*.send"`` only with the end.
    """
    spelled = pattern.strip("*")
    part = slice(None)
    if pattern.startswith("*") != pattern.endswith("*"):
        part = slice(len(spelled)) if pattern.endswith("*") else slice(-len(spelled), None)
    by_part = {name[part]: name for name in reversed(names)}
    return next((by_part[each] for each in get_close_matches(spelled, by_part, n=1)), "")


def _declare_all(app: Any) -> None:
    declaration.declare_all(
        _listed_tasks(app) if discovery.is_for_request.get() else all_tasks(app)
    )
