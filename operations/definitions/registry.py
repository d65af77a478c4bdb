"""The registry of the tasks and operations that this process knows, each as a :class:`Kind`.

An option that cannot work raises an error when its task or operation is declared.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from operations.definitions import dependency_limits, option_types
from operations.definitions.kind import Kind, TaskKind
from operations.errors import UnknownKind
from operations.observability import redaction
from sekali import hidden_text
from sekali.conf import conf

_kinds: dict[str, Kind] = {}


class UnknownOption(ImproperlyConfigured, TypeError):
    """A misspelt option. This is also a ``TypeError``, like Python's error for such a keyword."""


@contextmanager
def declaring(name: object) -> Iterator[None]:
    """Report a ``TypeError`` in the block as a mistake in the options of this name."""
    try:
        yield
    except TypeError as error:
        raise ImproperlyConfigured(f"Operation kind {name!r}: {error}") from error


def fields_from(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a :class:`Kind` that these options set, or whose default they decide.

    :raises TypeError: an option has the wrong type
    """
    given = {
        option: option_types.read(option, value)
        for option, value in options.items()
        if value not in (None, "")
    }
    backoff = given.setdefault("retry_backoff", conf.SEKALI_RETRY_BACKOFF)
    given.setdefault("on_dead", "block" if given.get("order") == "fifo" else "continue")
    given["retries_bugs"] = "max_retries" in given
    given.setdefault("max_retries", 4 if isinstance(backoff, int | float) else len(backoff))
    given.setdefault("key_retention", timedelta(seconds=conf.SEKALI_KEY_RETENTION))
    return given | dependency_limits.inherited(options)


def add(kind: Kind, problems: Iterator[str], *, again: bool) -> None:
    """Register a :class:`Kind`.

    :param problems: why its options cannot work
    :param again: replace an existing task or operation of this name
    :raises ImproperlyConfigured: there is a problem
    """
    problem = next(problems, None)
    if kind.name in _kinds and not again:
        problem = "is declared twice."
    if problem:
        raise ImproperlyConfigured(f"Operation kind {kind.name!r}: {problem}")
    _kinds[kind.name] = kind
    redaction.never_hide(kind.name)
    hidden_text.declare(kind.resource)
    for target in kind.invalidates:
        target.declared_by(kind.name)


def get(name: str) -> Kind:
    """Return the task or operation of this name.

    :raises UnknownKind: this process does not know the name
    """
    try:
        return _kinds[name]
    except KeyError:
        raise UnknownKind(name) from None


def find(name: str) -> Kind | None:
    """Return the task or operation of this name, or None if this process doesn't know it."""
    return _kinds.get(name)


def kinds() -> Iterator[Kind]:
    """Return all tasks and operations, in the order of their declaration."""
    return iter(tuple(_kinds.values()))


def task_kinds() -> list[TaskKind]:
    """Return the Celery tasks."""
    return [kind.task for kind in kinds() if kind.task]


def pulled_kinds() -> list[Kind]:
    """Return the operations, which ``sekali_worker`` runs."""
    return [kind for kind in kinds() if not kind.task]


def find_pulled(name: str) -> Kind | None:
    """Return the operation of this name, or None if the name is unknown or that of a task."""
    kind = find(name)
    return None if kind is None or kind.task else kind


def fifo() -> list[str]:
    """Return the names of the tasks and operations with ``order="fifo"``."""
    return [kind.name for kind in _kinds.values() if kind.fifo]


def blockable() -> list[str]:
    """Return the names with ``on_dead="block"``, whose calls an earlier dead call can block."""
    return [kind.name for kind in _kinds.values() if kind.on_dead == "block"]


def rated() -> list[str]:
    """Return the names of the tasks and operations with a ``rate``, or with ``per``."""
    return [kind.name for kind in _kinds.values() if kind.counts_starts]


def limited_by(dependency: str) -> list[Kind]:
    """Return the tasks and operations to which the ``rate`` or ``per`` of a dependency applies."""
    return [kind for kind in kinds() if kind.limited_by == dependency]


def queues() -> list[str]:
    """Return the queues that ``sekali_worker`` serves, each once."""
    return list(dict.fromkeys(kind.queue for kind in pulled_kinds()))
