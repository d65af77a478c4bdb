"""Converts between the stored names of tasks and operations and the names that people use.

A Celery task is stored as ``celery:shop.tasks.ship``, but people write ``shop.tasks.ship``.
"""

import re

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.models import DeadLetter, KindControl, Operation
from operations.store.controls import worker_tasks
from operations.store.controls.operation_conditions import selecting


class Ambiguous(ValueError):
    """A short name fits several tasks or operations. The message lists them."""


def label(kind: str) -> str:
    """Return the name to display, without ``celery:`` unless an operation has the same name."""
    short = celery_kinds.task_name(kind)
    return kind if registry.find(short) else short


def as_word(name: str) -> str:
    """Return a name or pattern as a pause stores it: like :func:`label`, but without whitespace."""
    name = label(name) if registry.find(name) else name
    stored = celery_kinds.of_task(name).removeprefix(celery_kinds.CELERY_PREFIX)
    return stored if stored in celery_kinds.declared else re.sub(r"\s", "?", name)


def words_in(text: str) -> list[str]:
    """Split a text at whitespace, except inside the declared name of a task."""
    names = sorted(celery_kinds.declared.values(), key=len, reverse=True)
    return re.findall("".join(rf"{re.escape(name)}(?!\S)|" for name in names) + r"\S+", text)


def resolved(name: str) -> str:
    """Return the stored name for a name that a person has typed, adding ``celery:`` for a task.

    A task whose code was removed is still recognized if it has dead letters.
    """
    if not name or registry.find(name) or not name.isprintable():
        return name
    task = celery_kinds.of_task(name)
    is_known = registry.find(task) or worker_tasks.is_only_on_workers(task)
    return task if is_known or DeadLetter.objects.filter(kind=task).exists() else name


def completed(name: str) -> str:
    """Complete a short name such as ``ship`` to ``shop.tasks.ship``. Leave other text unchanged.

    :raises Ambiguous: several names end with the short name
    """
    found = ending_with(name)
    if len(found) > 1:
        raise Ambiguous(f"{name!r} fits several names. Choose from: {', '.join(found)}.")
    return found[0] if found else name


def ending_with(name: str) -> list[str]:
    """Return the labels of the project's tasks and operations that end in a dot and ``name``.

    Return ``[]`` if ``name`` is itself the full name of a task or operation, even a removed one
    that has only left calls or a pause behind.
    """
    whole = [name, celery_kinds.of_task(name)]
    found = {
        label(kind.alias_of or kind.name)
        for kind in registry.kinds()
        if celery_kinds.task_name(kind.name).endswith(f".{name}")
        and not (kind.compensates or is_built_in(kind.name))
    }
    if not found or any(map(registry.find, whole)):
        return []
    is_stored = (
        KindControl.objects.filter(kind__in=whole, paused=True).exists()
        or DeadLetter.objects.filter(kind__in=whole).exists()
        or Operation.objects.filter(selecting("", whole, None, None, "")).exists()
    )
    return [] if is_stored else sorted(found)


def is_built_in(kind: str) -> bool:
    """Return whether this is one of Celery's own tasks, which every application has."""
    return kind.startswith(celery_kinds.of_task("celery."))


def choices(kinds: set[str], chosen: str) -> list[tuple[str, str]]:
    """Return sorted choices for a ``<select>``. Celery's own tasks appear only if chosen."""
    names = {name for name in kinds if not is_built_in(name)} | {chosen}
    return [(name, label(name)) for name in sorted(names, key=label)]
