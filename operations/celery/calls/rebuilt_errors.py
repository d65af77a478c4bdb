"""Rebuilds a task's exception from Celery's form of it, which has only its class and ``args``."""

import sys
from contextlib import suppress
from functools import cache
from operator import attrgetter
from typing import Any


def rebuild(backend: Any, data: Any) -> Any:
    """Return the exception, with its own class even if the constructor doesn't take its ``args``.

    Celery returns a plain ``Exception`` then, as it does for a ``JSONDecodeError``.
    """
    error = backend.exception_to_python(data)
    if not isinstance(data, dict):  # it was pickled
        return error
    # The class's own code may raise anything. Celery has checked that it is an exception's.
    with suppress(Exception):
        if type(error) is Exception:
            cls = attrgetter(data["exc_type"])(sys.modules[data["exc_module"]])
            return _without_constructor(cls, data["exc_message"])
        error.args = data["exc_message"]  # the constructor may have added to the text again
    return error


def _without_constructor(cls: Any, args: Any) -> Any:
    error = cls.__new__(cls)
    error.args = args
    try:
        str(error), repr(error)
    except AttributeError:  # the text needs what the constructor sets
        return _without_constructor(_with_plain_text(cls), args)
    return error


@cache
def _with_plain_text(cls: type[BaseException]) -> type[BaseException]:
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
    texts = {"__str__": BaseException.__str__, "__repr__": BaseException.__repr__}
    return type(cls.__name__, (cls,), names | texts)
