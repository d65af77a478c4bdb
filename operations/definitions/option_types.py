"""Converts the options of a task or operation to the types that ``Kind`` holds."""

import string
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from numbers import Real
from types import UnionType
from typing import Any, Literal, TypedDict

from locks.cache.invalidation_target import Target
from operations.formats.names import name_of

LARGEST_BATCH = 10_000


class SharedOptions(TypedDict, total=False):
    """The options that both tasks and operations take."""

    resource: str
    concurrency: int
    unique: str
    debounce: float | timedelta | None
    max_delay: float | timedelta | None
    expires: float | timedelta | None
    rate: str
    rate_key: str
    atomic: bool
    order: Literal["any", "fifo"]
    on_dead: Literal["continue", "block"]
    dependencies: Sequence[str]
    retry_failed_steps: bool
    key_retention: timedelta | None
    retention: timedelta | None
    personal: Sequence[str]
    critical: bool
    cancellable: bool
    invalidates: Target | Sequence[Target]


def read(option: str, value: Any) -> Any:
    """Convert an option's value to the type that ``Kind`` holds, such as a ``timedelta``.

    ``option_checks`` checks the value's range later.

    :raises TypeError: the value has the wrong type; the message names the option
    """
    if option not in _READERS:
        return value
    expected, reader = _READERS[option]
    try:
        return reader(value)
    except TypeError, ValueError:
        raise TypeError(f"{option} takes {expected}, not {value!r:.200}.") from None


def _instance_of(cls: Any) -> Callable[[Any], Any]:
    def reader(value: Any) -> Any:
        if not isinstance(value, cls):
            raise TypeError
        return value

    return reader


_text, _number = _instance_of(str), _instance_of(Real)


def _template(value: Any) -> Any:
    list(string.Formatter().parse(value))
    return value


def _seconds(value: Any) -> Any:
    return value.total_seconds() if isinstance(value, timedelta) else _number(value)


def _duration(value: Any) -> Any:
    """Read a number as seconds. ``option_checks`` rejects what doesn't become a timedelta."""
    is_seconds = isinstance(value, int | float) and not isinstance(value, bool)
    return timedelta(seconds=value) if is_seconds and abs(value) < 1e12 else value


def _batch_size(value: Any) -> int:
    if type(value) is not int or not 1 <= value <= LARGEST_BATCH:
        raise ValueError
    return value


def _backoff(value: Any) -> Any:
    return tuple(map(_seconds, value)) if isinstance(value, Iterable) else _seconds(value)


def _name(value: Any) -> Any:
    return _text(name_of(value))


def _names(value: Any) -> tuple[str, ...]:
    if isinstance(value, str):
        raise TypeError
    return tuple(map(_name, value))


def _exceptions(value: Any) -> tuple[type[BaseException], ...]:
    if isinstance(value, type) and issubclass(value, BaseException):
        return (value,)
    if isinstance(value, str):
        raise TypeError
    members = value.__args__ if isinstance(value, UnionType) else value
    return tuple(cls for each in members for cls in _exceptions(each))


def _targets(value: Any) -> tuple[Target, ...]:
    return (value,) if isinstance(value, Target) else tuple(map(_instance_of(Target), value))


_READERS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    option: (expected, reader)
    for options, expected, reader in (
        (("rate", "cron", "timezone"), "a string", _text),
        (("queue",), "a string", _name),
        (("resource", "unique", "rate_key"), "a string such as 'order:{order_id}'", _template),
        (("atomic", "retry_jitter", "critical", "cancellable"), "True or False", _instance_of(int)),
        (("retry_failed_steps",), "True or False", _instance_of(bool)),
        (("max_retries",), "a whole number", _number),
        (("batch",), f"a whole number from 1 to {LARGEST_BATCH}", _batch_size),
        (("payload_revision",), "a whole number", _instance_of(int)),
        (("soft_time_limit", "time_limit", "batch_wait"), "seconds or a timedelta", _seconds),
        (("retry_backoff",), "a list of delays in seconds, or a factor", _backoff),
        (("debounce", "max_delay", "expires"), "seconds or a timedelta", _duration),
        (("key_retention", "retention"), "a timedelta", _instance_of(timedelta)),
        (("dependencies", "aliases"), "a list of names", _names),
        (("incidental", "personal"), "a list of names", lambda value: frozenset(_names(value))),
        (("autoretry_for",), "an exception class, or a list of them", _exceptions),
        (("invalidates",), "a list such as [ENTRY.on(...)]", _targets),
        (("precondition", "compensate"), "a function", _instance_of(Callable)),
    )
    for option in options
}
