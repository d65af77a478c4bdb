"""Which arguments of a plain function are hidden, for tasks that store ``args`` and ``kwargs``."""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, get_args, get_origin

from operations.definitions import encoding, records
from operations.observability.redaction import HIDDEN, as_named, is_secret
from sekali.annotations import type_hints


class Parameters:
    """Hides the arguments of one function by the names and annotations of its parameters."""

    def __init__(self, function: Callable[..., Any], signature: inspect.Signature) -> None:
        self._declared = declared = signature.parameters
        self._positional = [name for name, one in declared.items() if one.kind < one.VAR_POSITIONAL]
        rest = {one.kind: name for name, one in declared.items()}
        # Without ``*args``, surplus arguments count as secrets. The task may have lost a parameter,
        # and nothing says what that held.
        self._further = rest.get(inspect.Parameter.VAR_POSITIONAL, "secret")
        self._keywords = rest.get(inspect.Parameter.VAR_KEYWORD, "")
        self._typed: dict[str, Any] = {}
        with suppress(Exception):  # evaluating a string annotation may raise anything
            hints = type_hints(function).items()
            self._typed = {name: hint for name, hint in hints if _has_secret(hint, ())}

    def without_hidden(
        self, personal: Collection[str], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return ``args`` and ``kwargs``, with ``HIDDEN`` in place of the hidden ones."""

        def seen(name: str, value: Any) -> Any:
            parameter = name if name in self._declared else self._keywords
            if parameter in personal or is_secret(name, value):
                return HIDDEN
            hint = self._typed.get(parameter)
            return as_named(name, value) if hint is None else _without_secret_types(hint, value)

        names = self._positional
        # If a required secret seems to be missing, hide all positional arguments. The secret may be
        # in any position, because a decorator supplies an argument or the task has gained a
        # parameter.
        for name in self._positional[len(args) :]:
            is_required = self._declared[name].default is inspect.Parameter.empty
            if is_required and name not in kwargs and seen(name, "?") is HIDDEN:
                names = ["secret"] * len(args)
        names = names + [self._further] * (len(args) - len(names))
        return {
            "args": list(map(seen, names, args, strict=False)),
            "kwargs": {name: seen(name, value) for name, value in kwargs.items()},
        }


def _fields(hint: Any) -> list[tuple[str, Any]]:
    """Return ``(name, annotation)`` for each field and alias of a dataclass or pydantic model."""
    if not (isinstance(hint, type) and records.is_record(hint)):
        return []
    if not records.is_pydantic(hint):
        return list(type_hints(hint).items())
    return [
        (key, field.annotation)
        for name, field in hint.model_fields.items()  # type: ignore[attr-defined]
        for key in (name, field.validation_alias)
        if isinstance(key, str)
    ]


def _has_secret(hint: Any, around: tuple[Any, ...]) -> bool:
    if encoding.is_secret(get_origin(hint) or hint):
        return True
    inner = [*get_args(hint), *(each for _, each in _fields(hint))]
    return hint not in around and any(_has_secret(each, (*around, hint)) for each in inner)


def _without_secret_types(hint: Any, value: Any) -> Any:
    """Hide the JSON that will become a ``SecretStr``, as with Celery's ``pydantic=True``."""
    origin = get_origin(hint)
    if value is None or encoding.is_secret(origin or hint):
        return None if value is None else HIDDEN
    for name, inner in _fields(hint):
        if isinstance(value, dict) and name in value:
            value = value | {name: _without_secret_types(inner, value[name])}
    is_container = isinstance(origin, type) and issubclass(origin, Collection)
    for inner in get_args(hint):
        if not is_container:  # a union
            value = _without_secret_types(inner, value)
        elif isinstance(value, dict):
            value = {key: _without_secret_types(inner, item) for key, item in value.items()}
        elif isinstance(value, list):
            value = [_without_secret_types(inner, item) for item in value]
    return value
