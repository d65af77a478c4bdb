"""Stores an exception as JSON, so that a later attempt can raise it for the handler again.

Handlers branch on the exception's class, and on attributes such as ``error.response.status_code``.
So the class and all storable attributes are kept. The rest, such as a socket, is left out.
"""

import json
import pkgutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from operations.definitions import encoding
from operations.store.running import steps

#: These attributes are never stored: in an HTTP client's error, the request holds the credentials.
_SECRET = frozenset({"request", "_request", "request_info", "_request_info"})
#: How many levels of nested objects are stored. Two reach ``error.response.headers``.
_DEPTH = 2
_MOST_TEXT = 2_000


def describe(error: Exception) -> str:
    classes = [_path(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)]
    # Take the arguments from ``__reduce__()``, because ``args`` lacks an OSError's file name.
    arguments = _builtin_base(type(error)).__reduce__(error)[1]
    whole = {"args": list(map(_argument, arguments)), **_state(error, _DEPTH)}
    text = json.dumps({"classes": classes, **whole})
    if len(text) <= steps.MAX_BYTES:
        return text
    return json.dumps({"classes": classes, "args": [_text(error)], "data": {}, "objects": {}})


def restore(stored: Mapping[str, Any]) -> tuple[Exception, bool]:
    """Rebuild an exception. Return it, and False if a base class had to stand in for its class."""
    arguments = [_decoded(argument) for argument in stored["args"]]
    for position, path in enumerate(stored["classes"]):
        with suppress(Exception):  # try the next base if this class has moved or can't be built
            error: Exception = _instantiate(_exception_class(path), arguments)
            _set_state(error, stored)
            return error, position == 0
    return Exception(*arguments), False


def summary(text: str) -> str:
    """Return a text such as "ValueError: no stock" for a stored error, without importing its class.

    The text is not redacted.
    """
    stored = json.loads(text)
    message = ", ".join(str(one) for one in stored["args"] if isinstance(one, str | int))
    name = stored["classes"][0].rpartition(":")[2].rpartition(".")[2]
    return f"{name}: {message}" if message else name


def _path(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def _builtin_base(cls: type) -> Any:
    return next(
        base
        for base in cls.__mro__
        if base.__module__ == "builtins" and issubclass(base, Exception)
    )


def _text(value: object) -> str:
    with suppress(Exception):
        return str(value)[:_MOST_TEXT]
    return type(value).__name__


def _data(value: Any) -> Any:
    """Return an exception's argument or attribute as JSON data.

    :raises ValueError: the value is too large, or contains an instance of an arbitrary class, whose
        attributes could hold anything
    """
    text = steps.serialize(value)
    if '"$object"' in text or len(text) > steps.MAX_BYTES // 4:
        raise ValueError
    return json.loads(text)


def _argument(value: Any) -> Any:
    with suppress(Exception):
        return _data(value)
    return _text(value)


def _decoded(data: Any) -> Any:
    with suppress(Exception):  # decoding fails for a model instance that was deleted, for example
        return encoding.decode(data)
    return None


def _state(value: Any, depth: int) -> dict[str, Any]:
    data, objects = {}, {}
    for name, attribute in vars(value).items():
        if name in _SECRET or name.startswith("__"):
            continue
        with suppress(Exception):
            # Store other mappings as objects. As a ``dict``, HTTP headers would no longer ignore
            # case.
            if isinstance(attribute, dict) or not isinstance(attribute, Mapping):
                data[name] = _data(attribute)
        if name not in data and depth:
            with suppress(TypeError):  # skip an object that is written in C, or has no ``__dict__``
                object.__new__(type(attribute))
                objects[name] = {"class": _path(type(attribute)), **_state(attribute, depth - 1)}
    return {"data": data, "objects": objects}


def _set_state(value: Any, state: Mapping[str, Any]) -> None:
    vars(value).update({name: _decoded(data) for name, data in state["data"].items()})
    for name, inner in state["objects"].items():
        with suppress(Exception):
            attribute = object.__new__(pkgutil.resolve_name(inner["class"]))
            _set_state(attribute, inner)
            vars(value)[name] = attribute


def _exception_class(path: str) -> type[Exception]:
    with suppress(ImportError, AttributeError, ValueError):
        if issubclass(cls := pkgutil.resolve_name(path), Exception):
            return cls  # type: ignore[no-any-return]
    # The class can't be imported, and may be created at run time, as in boto3. Take the newest
    # class with that name, which is the one in use.
    return [cls for cls in _subclasses(Exception) if _path(cls) == path][-1]


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for cls in base.__subclasses__():
        yield cls
        yield from _subclasses(cls)


def _instantiate(cls: Any, arguments: list[Any]) -> Any:
    base = _builtin_base(cls)
    if hasattr(cls, "from_exception_data"):  # pydantic's ValidationError has no other constructor
        return cls.from_exception_data("a stored error", [])
    try:
        error = cls(*arguments)
    except Exception:  # noqa: BLE001  (its constructor takes other arguments than it passes on)
        error = base.__new__(cls, *arguments)
    # Set the stored arguments again, since the constructor may have formatted the message twice.
    base.__init__(error, *arguments)
    return error
