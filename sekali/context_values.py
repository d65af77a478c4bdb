"""Gives a context variable a value inside a ``with`` block."""

from contextvars import ContextVar
from typing import Any


class holding:  # noqa: N801
    """A context manager in which ``variable`` has ``value``, and which returns that value.

    This is a class because ``@contextmanager`` would cost each attempt much more.
    """

    __slots__ = ("_token", "_value", "_variable")

    def __init__(self, variable: ContextVar[Any], value: Any) -> None:
        self._variable, self._value = variable, value

    def __enter__(self) -> Any:
        self._token = self._variable.set(self._value)
        return self._value

    def __exit__(self, *_: object) -> None:
        self._variable.reset(self._token)
