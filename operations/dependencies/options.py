"""Checks the types of the options of a dependency and of its policies."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from numbers import Number
from typing import Any, cast

from sekali.times import seconds


def check(value: object, expected: Any, option: str, in_words: str) -> None:
    if not isinstance(value, expected):
        raise TypeError(f"{option} must be {in_words}, not {value!r}.")


def exception_classes(given: Any, option: str) -> tuple[type[Exception], ...]:
    listed = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in listed):
        raise TypeError(f"{option} must be a list of exception classes.")
    return cast("tuple[type[Exception], ...]", listed)


def clean_policy(policy: Any, *, times: Collection[str], numbers: Collection[str]) -> None:
    """Check these fields of a frozen dataclass, and turn its times into seconds."""
    owner = type(policy).__name__
    for name in times:
        object.__setattr__(policy, name, seconds(getattr(policy, name), f"{owner}: {name}"))
    for name in numbers:
        if isinstance(given := getattr(policy, name), str):  # as from an environment variable
            with suppress(ValueError):
                object.__setattr__(policy, name, float(given))
        check(getattr(policy, name), Number, f"{owner}: {name}", "a number")
