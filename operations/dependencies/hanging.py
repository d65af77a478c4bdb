"""Builds the error that a view gets instead of waiting for a service that hangs.

The view's handlers expect its client's errors. So the error is both ``NotReady`` and of the last
failure's class, and has that failure's attributes. Their values are left out, because they describe
another user's request.
"""

import json
from collections.abc import Sequence
from functools import cache
from typing import Any, Self

from billiard.exceptions import SoftTimeLimitExceeded

from operations.dependencies.client_errors import status_of
from operations.errors import DependencyError, NotReady

#: A service hangs if a request fails without a response after about this many seconds.
SLOW = 1.0
_EMPTY_VALUES: dict[str, type] = {
    each.__name__: each for each in (type(None), bool, int, float, dict, list, tuple)
}


class _Blank(str):
    """Stands for an object such as ``error.request``. All its attributes and items are blank."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Self:
        if name.startswith("_"):
            raise AttributeError(name)
        return self

    def __getitem__(self, key: object) -> Self:
        return self

    def __call__(self, *_args: object, **_options: object) -> Self:
        return self


def describe(failure: BaseException, seconds: float, timeout: float) -> str | None:
    """Return what :func:`error_like` needs, or an empty string if the service doesn't hang.

    A soft time limit returns None, since no view has a handler for that error.

    :param seconds: how long the request took
    :param timeout: the dependency's ``total_timeout``
    """
    if isinstance(failure, SoftTimeLimitExceeded):
        return None
    # A client's timer may fire slightly early.
    if seconds < 0.9 * min(SLOW, timeout) or status_of(failure):
        return ""
    types = {
        name: "str" if isinstance(value, BaseException) else type(value).__name__
        for name, value in vars(failure).items()
        if not name.startswith("__")
    }
    return json.dumps([_name_of(type(failure)), types])


def error_like(
    description: str, refusal: NotReady, failures: Sequence[type[Exception]]
) -> Exception | None:
    """Return the refusal as an error that the handlers of the described failure catch too.

    Return None if this process doesn't have the failure's class, or can't derive from it.
    """
    try:
        name, types = json.loads(description)
        both = _with_not_ready(_class_named(name, failures))
        error = both.__new__(both)
        error.args = (refusal.why,)
    except Exception:  # noqa: BLE001  (a class may do anything to prevent subclasses)
        return None
    for attribute, type_name in types.items():
        empty = _EMPTY_VALUES.get(type_name, _Blank)
        vars(error)[attribute] = refusal.why if type_name == "str" else empty()
    vars(error).update(vars(refusal))
    return error


def _name_of(error_type: type) -> str:
    return f"{error_type.__module__}.{error_type.__qualname__}"


def _class_named(name: str, failures: Sequence[type[Exception]]) -> type:
    """Search the subclasses of the listed errors, so that a name from Redis imports nothing."""
    left: list[type] = [DependencyError, *failures]
    while left:
        if _name_of(found := left.pop()) == name:
            return found
        left += found.__subclasses__()
    raise LookupError(name)


@cache
def _with_not_ready(failure: type) -> type[Exception]:
    members: dict[str, Any] = {
        "__module__": __name__,
        "__str__": Exception.__str__,
        "__repr__": Exception.__repr__,
        "__reduce__": lambda self: (NotReady, (self.delay, self.why)),
    }
    return type(failure.__name__, (failure, NotReady), members)
