"""An exception as JSON, so that a later run of a handler can catch it again.

Handlers branch on the class, and on attributes such as ``error.response.status_code``. So whatever
can be stored of these is kept, and the rest, such as a socket, is left out.
"""

import json
import pkgutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from operations.kinds import encoding
from operations.states import steps

#: An HTTP client's error refers to its request, which holds the credentials.
_SECRET = frozenset({"request", "_request", "request_info", "_request_info"})
#: As far as ``error.response.headers``.
_DEPTH = 2
_MOST_TEXT = 2_000


def describe(error: Exception) -> str:
    classes = [_path(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)]
    # Unlike ``args``, this has the file name of an OSError.
    arguments = _builtin_base(type(error)).__reduce__(error)[1]
    whole = {"args": list(map(_argument, arguments)), **_state(error, _DEPTH)}
    text = json.dumps({"classes": classes, **whole})
    if len(text) <= steps.MAX_BYTES:
        return text
    return json.dumps({"classes": classes, "args": [_text(error)], "data": {}, "objects": {}})


def restore(stored: Mapping[str, Any]) -> tuple[Exception, bool]:
    """Return the exception, and whether it has its own class and not merely a base class."""
    arguments = [_decoded(argument) for argument in stored["args"]]
    for position, path in enumerate(stored["classes"]):
        with suppress(Exception):  # the class has moved, or cannot be instantiated
            error = _instantiate(_exception_class(path), arguments)
            _set_state(error, stored)
            return error, position == 0
    return Exception(*arguments), False


def summary(text: str) -> str:
    """The class and message of a stored error, without importing anything. Not redacted."""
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
    """Encode a value that contains no arbitrary object, which could lead anywhere."""
    text = steps.serialize(value)
    if '"$object"' in text or len(text) > steps.MAX_BYTES // 4:
        raise ValueError
    return json.loads(text)


def _argument(value: Any) -> Any:
    with suppress(Exception):
        return _data(value)
    return _text(value)


def _decoded(data: Any) -> Any:
    with suppress(Exception):  # such as a row that was deleted since
        return encoding.decode(data)
    return None


def _state(value: Any, depth: int) -> dict[str, Any]:
    data, objects = {}, {}
    for name, attribute in vars(value).items():
        if name in _SECRET or name.startswith("__"):
            continue
        with suppress(Exception):
            # As a dictionary, HTTP headers would no longer ignore case.
            if isinstance(attribute, dict) or not isinstance(attribute, Mapping):
                data[name] = _data(attribute)
        if name not in data and depth:
            with suppress(TypeError):  # it is written in C, or has no attributes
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
    # The class is created at run time, as in boto3. The newest class is in use.
    return [cls for cls in _subclasses(Exception) if _path(cls) == path][-1]


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for cls in base.__subclasses__():
        yield cls
        yield from _subclasses(cls)


def _instantiate(cls: Any, arguments: list[Any]) -> Exception:
    error: Exception
    base = _builtin_base(cls)
    if hasattr(cls, "from_exception_data"):  # pydantic's has no other constructor
        error = cls.from_exception_data("a stored error", [])
        return error
    try:
        error = cls(*arguments)
    except Exception:  # noqa: BLE001  (its constructor takes other arguments than it passes on)
        error = base.__new__(cls, *arguments)
    base.__init__(error, *arguments)  # the constructor may have formatted the message again
    return error
