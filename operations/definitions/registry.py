"""The registry of the tasks and operations that this process knows, each as a :class:`Kind`.

An option that cannot work raises an error when its task or operation is declared.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from difflib import get_close_matches
from functools import partial
from typing import Any, Literal, cast

from django.core.exceptions import ImproperlyConfigured

from operations.definitions import dependency_limits, drf, option_types
from operations.definitions.batch import BatchSignature
from operations.definitions.compensation import compensation_of
from operations.definitions.kind import Backoff, Handler, Kind, Precondition
from operations.definitions.on_failure import on_failure_of
from operations.definitions.option_checks import problems_with
from operations.definitions.option_types import SharedOptions
from operations.definitions.signature import Signature
from operations.definitions.task import Task
from operations.errors import UnknownKind
from operations.observability import redaction
from sekali import hidden_text
from sekali.conf import conf

_kinds: dict[str, Kind] = {}


class Options(SharedOptions, total=False):
    """The options that :func:`operations.operation` describes."""

    cron: str
    every: timedelta | None
    timezone: str
    overlap: Literal["allow", "skip"]
    autoretry_for: type[BaseException] | Sequence[type[BaseException]]
    max_retries: int | None
    retry_backoff: Backoff | Sequence[timedelta] | timedelta | None
    retry_jitter: bool
    soft_time_limit: float | timedelta | None
    time_limit: float | timedelta | None
    queue: str | None
    aliases: Sequence[str]
    payload_revision: int
    incidental: Sequence[str]
    precondition: Precondition | None
    compensate: Handler | None
    on_failure: Callable[..., Any] | None


class AllOptions(Options, total=False):
    """:class:`Options` plus the batch options, which change the decorated function's type."""

    batch: int
    batch_wait: float | timedelta


class UnknownOption(ImproperlyConfigured, TypeError):
    """A misspelt option. This is also a ``TypeError``, like Python's error for such a keyword."""


def register(
    name: str,
    handler: Callable[..., Any],
    serializer: Any,
    options: Options,
    *,
    again: bool = False,
    task: Task | None = None,
    **fields: Any,
) -> Kind:
    """Register a :class:`Kind`, and one more for each alias, compensation and ``on_failure``.

    :param again: replace an existing task or operation of this name
    :param fields: fields of :class:`Kind` that no option sets
    :raises ImproperlyConfigured: an option cannot work
    """
    if unknown := options.keys() - AllOptions.__optional_keys__:
        similar = get_close_matches(min(unknown), AllOptions.__optional_keys__, n=1)
        raise UnknownOption(
            f"Operation kind {name!r}: unexpected keyword argument {min(unknown)!r}."
            + (f" Did you mean {similar[0]!r}?" if similar else "")
        )
    try:
        _check_schema(name, serializer)
        schema = BatchSignature if options.get("batch") else Signature
        signature: Signature | None = None
        if not serializer:
            signature = Signature(handler, task.members) if task else schema(handler)
        kind = Kind(
            name=name,
            handler=handler,
            task=task,
            signature=signature,
            serializer=cast("Any", serializer or None),
            **{
                "queue": name,
                **_with_defaults(options),
                **dependency_limits.inherited(options),
                **fields,
            },
        )
    except TypeError as error:
        raise ImproperlyConfigured(f"Operation kind {name!r}: {error}") from error
    renamed = partial(replace, kind, alias_of=name, aliases=(), cron="", every=None, timezone="")
    queue = options.get("queue") and kind.queue
    for one in (kind, *(renamed(name=old, queue=queue or old) for old in kind.aliases)):
        if one.on_failure is not None:
            _add(on_failure_of(one, one.on_failure, _with_defaults({})), again)
        _add(one, again)
        if one.compensate is not None:
            _add(compensation_of(one, one.compensate), again)
    return kind


def _check_schema(name: object, serializer: object) -> None:
    if not isinstance(name, str):
        raise TypeError("the name must be a string.")
    if serializer and not (
        isinstance(serializer, type) and issubclass(serializer, drf.serializers.Serializer)
    ):
        raise TypeError(
            "serializer takes a subclass of DRF's Serializer, and not an instance or another "
            "class. For a dataclass or a pydantic model, annotate a parameter with it."
        )


def _with_defaults(options: Options) -> dict[str, Any]:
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
    # If only one time limit is given, adjust the other, so that the soft limit stays below the hard
    # one.
    soft, hard = conf.SEKALI_SOFT_TIME_LIMIT, conf.SEKALI_TIME_LIMIT
    margin = hard - soft
    if "time_limit" in given:
        hard = given["time_limit"]
        soft = max(soft, hard - margin) if hard > soft else hard * 0.8
    elif given.get("soft_time_limit", 0) >= hard:
        hard = given["soft_time_limit"] + margin
    return {"soft_time_limit": soft, "time_limit": hard, **given}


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


def _add(kind: Kind, again: bool) -> None:
    problem = next(problems_with(kind), None)
    if kind.name in _kinds and not again:
        problem = "is declared twice."
    if problem:
        raise ImproperlyConfigured(f"Operation kind {kind.name!r}: {problem}")
    _kinds[kind.name] = kind
    redaction.never_hide(kind.name)
    hidden_text.declare(kind.resource)
    for target in kind.invalidates:
        target.declared_by(kind.name)
