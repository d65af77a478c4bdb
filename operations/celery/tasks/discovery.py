"""Finds the project's durable tasks. Workers, dispatchers and the admin must know their kinds."""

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
from celery.local import maybe_evaluate
from celery.utils.imports import symbol_by_name
from django.apps import apps

from operations import housekeeping
from operations.celery.tasks import declaration, selection
from operations.observability import logs
from sekali import discovery

log = logs.get_logger(__name__)

#: The modules of ``shared_task`` and ``app.task``, whose callbacks may run twice.
_DECORATORS = ("celery.app", "celery.app.base")
#: The applications for which this process has imported what their workers import.
_searched: WeakSet[Any] = WeakSet()


def add(app: Any) -> None:
    """Register an application, so that its tasks are declared later and their retention applies.

    An application of ``make_durable()`` may be made after Django has started.
    """
    discovery.postponed.append(partial(_declare_all, app))
    housekeeping.further.add("operations.celery.dispatcher.retention.enforce")


def declare_at_start(*, is_imported: bool) -> None:
    """Declare what is known while Django starts.

    :param is_imported: the project has imported ``operations.celery``
    """
    # A shared ``DurableTask`` has a copy in each application. Callers use that of the current
    # application, so that copy must be the first to declare the kind and its queue.
    _declare_current_application(is_imported=is_imported)
    for app in list(selection.applications):
        for module in (*app.conf.imports, *app.conf.include):
            try:
                import_module(module)
            except Exception as error:  # noqa: BLE001  (only workers imported it until now)
                discovery.skipped[module] = f"{type(error).__name__}: {error}"
        declaration.declare_all(_create_tasks(app))


def _declare_current_application(*, is_imported: bool) -> None:
    """Declare the ``DurableTask`` tasks of a current application without ``make_durable()``."""
    if not is_imported and _state.default_app is None and _state._tls.current_app is None:
        return  # asking for the current application would create one
    app = _state.get_current_app()
    has_base_class = selection.has_base_class(symbol_by_name(app.task_cls))
    if app not in selection.applications and (is_imported or has_base_class):
        for module in (*app.conf.imports, *app.conf.include):
            import_module(module)
        declaration.declare_all(_create_tasks(app))
        add(app)


def _create_tasks(app: Any) -> dict[str, Any]:
    # finalize() would also send ``on_after_finalize``, too early for the modules that beat has yet
    # to import, and they would lose their schedules.
    if app.autofinalize and not app.finalized:
        for create in list(_state._on_app_finalizers):
            if create.__module__ in _DECORATORS:
                create(app)
        # A task with ``shared=False`` has no such callback.
        for task in list(app._pending):
            maybe_evaluate(task)
    return dict(app._tasks)


def find(app: Any, name: str) -> Any:
    """The task of this name, or None. A process may send one that it has never imported."""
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

    It would set Django up again, which resets logging, and run the system checks again.
    """
    removed = [
        (fixup.on_import_modules, sender)
        for each in list(_state._get_active_apps())
        for fixup in each._fixups
        for sender in (app, None)  # Celery 5.6 names no sender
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

    No hook of a worker runs.
    """
    _searched.add(app)
    _autodiscover(app)
    for module in app.loader.default_modules:
        app.loader.import_task_module(module)
    app.finalize()
    return dict(app.tasks)


def _autodiscover(app: Any) -> None:
    """Do what ``autodiscover_tasks()`` has put off until a worker sends ``import_modules``.

    The other receivers of that signal prepare a worker, which this process may not be.
    """
    for receiver in signals.import_modules._live_receivers(app):
        if getattr(receiver, "fun", None) == app._autodiscover_tasks:
            receiver()


def tasks_to_choose_from(app: Any) -> dict[str, Any]:
    """The tasks to which ``only=`` and ``exclude=`` apply, by name.

    Every management command runs the checks, so modules are imported only to match a pattern.
    """
    chosen = selection.applications[app]
    if chosen.only or chosen.exclude:
        _autodiscover(app)
    elif chosen.only is None:
        return {}
    return _create_tasks(app)


def unmatched_patterns(app: Any, tasks: Iterable[str]) -> list[tuple[str, str, str]]:
    """The option, the pattern and the nearest task name, for each pattern that matches no task."""
    chosen = selection.applications[app]
    patterns = [("only", each) for each in chosen.only or ()]
    patterns += [("exclude", each) for each in chosen.exclude]
    names = sorted(tasks)
    return [
        (option, pattern, _nearest(pattern, names))
        for option, pattern in patterns
        if not any(fnmatchcase(name, pattern) for name in names)
    ]


def _nearest(pattern: str, names: list[str]) -> str:
    """Return the task name that is most similar to a pattern; empty if none is close.

    A wildcard stands for any length, so only the end that the pattern spells is compared.
    """
    spelled = pattern.strip("*")
    part = slice(None)
    if pattern.startswith("*") != pattern.endswith("*"):
        part = slice(len(spelled)) if pattern.endswith("*") else slice(-len(spelled), None)
    by_part = {name[part]: name for name in reversed(names)}
    return next((by_part[each] for each in get_close_matches(spelled, by_part, n=1)), "")


def _declare_all(app: Any) -> None:
    if hasattr(app, "has_project_tasks"):
        # Sekali's own application is about to import its modules, and then fixes its list of kinds.
        declaration.declare_all(app._tasks)
    else:
        declaration.declare_all(
            _listed_tasks(app) if discovery.is_for_request.get() else all_tasks(app)
        )
