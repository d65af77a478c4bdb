"""Turns a task's parameters into a ``SubmitView``'s serializer, and valid input into arguments."""

import typing
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from functools import lru_cache
from inspect import Parameter
from types import NoneType
from typing import Any
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db.models import Model, QuerySet
from kombu import serialization
from kombu.exceptions import SerializationError
from rest_framework import serializers
from typing_extensions import is_typeddict

from operations.celery.calls import arguments
from operations.definitions.own_serializers import for_parameters
from operations.definitions.serializer_fields import fields_of, shape_of
from operations.definitions.signature import Annotation, Signature, alternatives
from sekali.annotations import type_hints
from sekali.type_markers import is_marker

_JSON_TYPES = (str, int, float, bool, NoneType, Any)
#: A sample of each type that JSON lacks, but that some of kombu's serializers restore. A round trip
#: of the sample shows whether the task's serializer does.
_SAMPLES = (Decimal(1), UUID(int=1), date.min, datetime.fromordinal(1), time.min, b"")
_NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


@lru_cache(maxsize=1024)
def serializer_from_annotations(
    task: Any, without: frozenset[str] = frozenset()
) -> type[serializers.Serializer[Any]]:
    """Return a serializer with a field for each of the task's parameters.

    :param without: the parameters that the view supplies, and that a client must not send
    :raises ImproperlyConfigured: the annotations don't say what a client may send
    """
    for parameter in arguments.parameters(task).parameters.values():
        if parameter.name not in without and (problem := _problem_with(task, parameter)):
            raise ImproperlyConfigured(
                f"The parameter {parameter.name!r} of {task.name} {problem}, or give the view a "
                "serializer_class."
            )
    signature = Signature(arguments.function_of(task))
    sent = {name: each for name, each in signature.annotations.items() if name not in without}
    return for_parameters(task.name, sent, signature.defaults)


def _problem_with(task: Any, parameter: Parameter) -> str:
    if parameter.kind not in _NAMED:
        return f"is {parameter.kind.description}. Use named parameters"
    if parameter.name == "claim":
        return "has the name that operations reserve for their claim. Rename it"
    annotation = Annotation(parameter.annotation, arguments.function_of(task))
    if annotation.hint is Any:
        return "would accept anything. Annotate it with a type that is imported at run time"
    if annotation.model:
        return "is a model, which no message can carry. Take its primary key instead"
    if not _is_carried(annotation.hint, task.serializer):
        return (
            f"has a type that a {task.serializer} message does not restore. Use a type such as "
            "str, int, Literal, list or a TypedDict"
        )
    return ""


def _is_carried(hint: Any, serializer: str, parents: tuple[Any, ...] = ()) -> bool:
    """Return whether a value of this type still has that type when the task receives it."""
    if hint in _JSON_TYPES or hint in parents:
        return True
    if (parts := _parts_of(hint)) is not None:
        return all(_is_carried(part, serializer, (*parents, hint)) for part in parts)
    return any(type(sample) is hint and _is_restored(sample, serializer) for sample in _SAMPLES)


def _parts_of(hint: Any) -> Iterable[Any] | None:
    """Return the types in a union or in a container that JSON has, and None for any other type."""
    origin, inner = typing.get_origin(hint) or hint, typing.get_args(hint)
    if alternatives(hint) != [hint]:
        return alternatives(hint)
    if isinstance(hint, typing.NewType):
        return [hint.__supertype__]
    if origin is typing.Literal:
        return map(type, inner)
    if is_typeddict(hint):
        return type_hints(hint).values()
    has_text_keys = origin in (dict, Mapping) and inner[:1] in ((), (str,), (Any,))
    return inner if has_text_keys or origin in (list, Sequence) else None


def _is_restored(value: Any, serializer: str) -> bool:
    try:
        content_type, encoding, text = serialization.dumps([value], serializer)
        (restored,) = serialization.loads(text, content_type, encoding, accept=[content_type])
    except SerializationError:
        return False
    return type(restored) is type(value)


def mismatches(
    task: Any, serializer: type[serializers.Serializer[Any]], in_url: Collection[str]
) -> Iterator[str]:
    """Yield each reason why valid input of the serializer would not fit the task.

    Nothing is reported if the code of the serializer, a decorator or a base class may supply other
    names.
    """
    has_own_code = any(
        getattr(serializer, method).__module__ != serializers.__name__
        for method in ("__init__", "get_fields", "run_validation", "to_internal_value", "validate")
    )
    if has_own_code:
        return
    fields = fields_of(shape_of(serializer))
    if any(field.source == "*" for field in fields.values()):
        return
    always_passed, accepted = set(in_url), _accepted_parameters(task)
    for name, field in fields.items():
        about, parameter = f"The field {name!r} of {serializer.__name__}", field.source_attrs[0]
        if field.required or field.default is not serializers.empty or name in in_url:
            always_passed.add(parameter)
        if not _takes(accepted, parameter):
            yield f"{about} is no keyword parameter of {task.name}. Rename it, or set its source."
        if isinstance(field, serializers.FileField):
            yield f"{about} takes a file. Save the upload in a view of its own, and pass its id."
        is_duration = type(field) is serializers.DurationField
        is_converted = hasattr(serializer, f"validate_{name}")
        if is_duration and not (is_converted or _is_restored(date.resolution, task.serializer)):
            yield f"{about} is a timedelta, which the message can't carry. Pass seconds instead."
    for name, each in accepted.items():
        is_variable = each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        if each.default is each.empty and not is_variable and name not in always_passed:
            yield (
                f"{task.name} needs the argument {name!r}. Make it a required field of "
                f"{serializer.__name__} or a URL parameter, or give it a default."
            )


def _accepted_parameters(task: Any) -> Mapping[str, Parameter]:
    """Return the parameters that the view's call must fit.

    If a project's base class overrides ``apply_async()`` or ``__call__()``, any keyword fits,
    because that class may add or remove keywords.
    """
    modules = (getattr(task, method).__module__ for method in ("apply_async", "__call__"))
    if all(module.startswith(("celery.", "operations.")) for module in modules):
        return arguments.accepted_parameters(task).parameters
    return {"kwargs": Parameter("kwargs", Parameter.VAR_KEYWORD)}


def _takes(parameters: Mapping[str, Parameter], name: str) -> bool:
    return any(
        each.kind == each.VAR_KEYWORD or (each.name == name and each.kind in _NAMED)
        for each in parameters.values()
    )


def keyword_arguments(
    task: Any, validated: Mapping[str, Any], url: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the keyword arguments for the task, from the validated input and the URL.

    :param url: the URL parameters that are not serializer fields. The task gets those that it takes
    :raises ValidationError: a worker would decode a part of the input as another type
    """
    parameters = arguments.parameters(task).parameters
    given = {name: value for name, value in url.items() if _takes(parameters, name)}
    given.update(validated)
    return {name: _for_message(name, value) for name, value in given.items()}


def _for_message(name: str, value: Any) -> Any:
    if isinstance(value, Model):
        return value.pk
    if isinstance(value, Mapping):
        if is_marker(value):
            reason = "An object can't consist of the members __type__ and __value__."
            raise serializers.ValidationError({name: [reason]})
        return {key: _for_message(name, item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset | QuerySet):
        return [_for_message(name, item) for item in value]
    return value
