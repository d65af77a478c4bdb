"""A function's signature as the schema of its operation."""

import dataclasses
import inspect
import json
import operator
import typing
from collections import abc, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from types import NoneType, UnionType
from typing import Any
from uuid import UUID

from django.core import exceptions
from django.db import router
from django.db.models import Model, QuerySet
from django.utils.functional import Promise

from operations.definitions import drf, encoding, records
from operations.definitions.records import is_pydantic
from operations.observability import logs
from sekali.annotations import resolve, signature_of, type_hints

log = logs.get_logger(__name__)

#: If the annotation is one of these types and a value has exactly that type, validation is skipped.
_SIMPLE = encoding.SCALARS | {float, Decimal, UUID, date, datetime, timedelta}
_EMPTY = inspect.Parameter.empty
_LISTS = (list, Sequence, Collection, Iterable)


class Annotation:
    """The type of a parameter or result. It is resolved on first use, after all imports.

    :param or_none: the default is None, as in ``tags: list[str] = None``
    """

    def __init__(self, written: Any, function: Any, *, or_none: bool = False) -> None:
        self._or_none = or_none
        self._written = Any if written is _EMPTY else written
        self._globals = getattr(inspect.unwrap(function), "__globals__", {})

    @cached_property
    def hint(self) -> Any:
        try:
            hint = resolve(self._written, self._globals, include_extras=True)
        except NameError as error:  # the type may be imported only under TYPE_CHECKING
            log.warning("annotation_not_checked", extra={"reason": str(error)})
            return Any
        return typing.Optional[hint] if self._or_none and hint is not Any else hint  # noqa: UP045

    @cached_property
    def model(self) -> type[Model] | None:
        """The Django model in an annotation such as ``Order`` or ``Order | None``, or None."""
        is_union = typing.get_origin(self.hint) is UnionType
        hints = typing.get_args(self.hint) if is_union else [self.hint]
        return next((h for h in hints if isinstance(h, type) and issubclass(h, Model)), None)

    @cached_property
    def of_items(self) -> Annotation | None:
        """The annotation ``T`` if this one is ``list[T]``."""
        item = None if self.hint is Any else item_of(self.hint)
        return None if item is None else Annotation(item, None)

    @cached_property
    def may_be_collection(self) -> bool:
        """Whether the annotation allows a list, a tuple or a set."""
        classes = (typing.get_origin(each) or each for each in alternatives(self.hint))
        return any(each in (*_LISTS, tuple, set, frozenset) for each in classes)

    @cached_property
    def may_be_number(self) -> bool:
        """Whether the annotation names ``int``, ``float`` or a numeric ``Literal``."""
        classes: list[Any] = []
        for each in alternatives(self.hint):
            if typing.get_origin(each) is typing.Literal:
                classes += map(type, typing.get_args(each))
            else:
                classes.append(getattr(each, "__supertype__", each))
        return any(isinstance(each, type) and issubclass(each, int | float) for each in classes)

    @cached_property
    def adapter(self) -> Any:
        """The pydantic adapter for clients' input, which rejects unknown fields."""
        return self._adapter("forbid")

    @cached_property
    def _own_adapter(self) -> Any:
        """The pydantic adapter for Python objects and results, which ignores unknown fields.

        Such values may have extra fields that ``__init__`` computes.
        """
        return self._adapter("ignore")

    def _adapter(self, extra: Any) -> Any:
        """Return a pydantic adapter that validates the tuple ``(value,)``.

        The value is wrapped because pydantic takes no configuration for a bare dataclass.
        """
        # Import pydantic late. It costs 9 MB, and a worker usually validates nothing.
        import pydantic  # noqa: PLC0415

        config = pydantic.ConfigDict(
            arbitrary_types_allowed=True,
            extra=extra,
            val_json_bytes="base64",
        )
        wrapped: Any = tuple.__class_getitem__(self.hint)
        adapter = pydantic.TypeAdapter(wrapped, config=config)
        missing: dict[str, Any] = {}
        while not adapter.pydantic_complete:
            try:
                adapter.rebuild(_types_namespace=missing)
                break
            except pydantic.PydanticUndefinedAnnotation as error:  # a TYPE_CHECKING import
                if error.name in missing:
                    break
                log.warning("annotation_not_checked", extra={"reason": error.message})
                missing[str(error.name)] = Any
        return adapter

    def check(self, value: Any) -> Any:
        """Return the value, with a pydantic model for each dict that stands for one.

        An instance of a dataclass or pydantic model is not validated again.

        :raises ValueError: the value does not have this type
        """
        cls = type(value)
        if self.hint is Any or (cls is self.hint and (cls in _SIMPLE or records.is_record(cls))):
            return value
        validated = _validate(self._own_adapter.validate_python, (value,), strict=True)
        return _with_models(value, validated)

    def fit(self, value: Any) -> Any:
        """Return the value if it has this type, or else convert it, as from a tuple to a list.

        :raises ValueError: no conversion gives a value of this type
        """
        try:
            return self.check(value)
        except ValueError:
            for reading in _readings(self.hint, value):
                with suppress(ValueError):
                    return self.check(reading)
            raise

    def accept(self, value: Any) -> Any:
        """Like :meth:`fit`, but also check dataclass fields, whose types Python doesn't check."""
        value = self.fit(value)
        if self._dataclasses:
            _check_fields(value, self._dataclasses)
        return value

    @cached_property
    def _dataclasses(self) -> tuple[type, ...]:
        return tuple(filter(dataclasses.is_dataclass, records.classes_in(self.hint, [])))

    def decode(self, data: Any, *, whole: bool = True) -> Any:
        """See :func:`encoding.decode`. The annotation finds classes that have moved."""
        return encoding.decode(data, lambda: self.hint, whole=whole)

    def parse(self, data: Any, *, strict: bool = True) -> Any:
        """Return the value of this type that the JSON data stands for.

        :raises ValueError: the data doesn't fit the type
        """
        if self.hint is Any or (type(data) is self.hint and self.hint in _SIMPLE):
            return data
        if self.model is None or data is None:
            adapter = self.adapter if strict else self._own_adapter
            return _validate(adapter.validate_json, json.dumps([data]), strict=strict)
        try:
            rows = self.model._default_manager.using(router.db_for_write(self.model))
            return rows.get(pk=str(data))
        except exceptions.ObjectDoesNotExist, exceptions.ValidationError, ValueError:
            raise ValueError(f"There is no such {self.model._meta.verbose_name}.") from None


def alternatives(hint: Any) -> list[Any]:
    """Return the members of a union, or ``[hint]``, unwrapping ``Annotated`` and type aliases."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return alternatives(arguments[0])
    if origin is UnionType:
        return [each for argument in arguments for each in alternatives(argument)]
    return alternatives(hint.__value__) if hasattr(hint, "__value__") else [hint]  # a type alias


def item_of(hint: Any) -> Any:
    """Return ``T`` for ``list[T]`` or ``list[T] | None``, or None for a type that is no list."""
    lists = [each for each in alternatives(hint) if each is not NoneType]
    if lists in ([], [Any]):
        return Any
    if len(lists) > 1 or (typing.get_origin(lists[0]) or lists[0]) not in _LISTS:
        return None
    return next(iter(typing.get_args(lists[0])), None) or Any


def _check_fields(value: Any, named: tuple[type, ...]) -> None:
    cls: Any = type(value)
    if cls in _SIMPLE:
        return
    if isinstance(value, dict | list | tuple | set | frozenset):
        for item in value.values() if isinstance(value, dict) else value:
            _check_fields(item, named)
    elif isinstance(value, named) and not hasattr(cls, "__pydantic_validator__"):
        for name, annotation in _field_annotations(cls).items():
            try:
                annotation.accept(getattr(value, name))
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None


@lru_cache(maxsize=1024)
def _field_annotations(cls: Any) -> dict[str, Annotation]:
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except NameError:  # a field's type is imported under TYPE_CHECKING, or is a local class
        return {}
    return {
        field.name: Annotation(hints[field.name], cls, or_none=field.default is None)
        for field in dataclasses.fields(cls)
        if field.init
        and not hasattr(hints[field.name], "__set__")
        and typing.get_origin(hints[field.name]) is not typing.Final
    }


def result_hint(function: Any) -> Any:
    """Return the return annotation of a step's function, or ``Any``."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    try:
        written = signature_of(function).return_annotation
    except TypeError, ValueError:
        return Any
    return Annotation(written, function).hint


def _validate(validate: Callable[..., Any], value: Any, *, strict: bool) -> Any:
    try:
        return validate(value, strict=strict)[0]
    except ValueError as error:
        # Build a new message, because pydantic's own quotes the value, which may be personal data.
        problems = (
            f"{'.'.join(map(str, each['loc'][1:]))}: {each['msg']}".removeprefix(": ")
            for each in typing.cast("Any", error).errors()[:5]
        )
        raise ValueError("; ".join(problems)) from None


def starts_with_claim(parameters: inspect.Signature) -> bool:
    """Return whether the function's first parameter is named ``claim``."""
    return next(iter(parameters.parameters), "") == "claim"


class Signature:
    """The parameters of a handler, without a first one named ``claim``.

    :param members: the names that a handler with ``**payload`` receives
    :raises TypeError: a parameter cannot be passed by name
    """

    #: True if the function takes a batch. Its only annotation then describes one item.
    takes_items = False

    def __init__(self, function: Callable[..., Any], members: Sequence[str] = ()) -> None:
        whole = signature_of(function)
        self.takes_claim = starts_with_claim(whole)
        parameters = list(whole.parameters.values())[self.takes_claim :]
        if members:
            parameters = [
                inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in members
            ]
        for each in parameters:
            if each.kind not in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                raise TypeError(
                    f"{each.name!r} is {each.kind.description}, but arguments are stored by name. "
                    "Use a named parameter, which may be a list or a dict."
                )
        self._signature = whole.replace(parameters=parameters)
        self.annotations = {
            p.name: Annotation(p.annotation, function, or_none=p.default is None)
            for p in parameters
        }
        self.defaults = {p.name: p.default for p in parameters if p.default is not _EMPTY}
        self.required = self.annotations.keys() - self.defaults.keys()
        self.result = Annotation(whole.return_annotation, function)

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments by name.

        :raises TypeError: one is missing or unknown
        """
        if not args and self.required <= kwargs.keys() <= self.annotations.keys():
            return kwargs
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except TypeError:
            self._signature.bind_partial(*args, **kwargs)  # if an argument is misspelt, report that
            raise

    def as_serializer(self, name: str) -> type[drf.serializers.Serializer[Any]]:
        """Return a serializer with a field for each parameter."""
        from operations.definitions import own_serializers  # noqa: PLC0415  (see ``drf``)

        return own_serializers.for_parameters(name, self.annotations, self.defaults)


_ORDERED = (list, tuple, deque, range, abc.MappingView, QuerySet)
#: Maps each collection annotation to the concrete type to which values are converted.
_COLLECTIONS: dict[Any, type] = {
    **{cls: cls for cls in (list, tuple, deque, set, frozenset)},
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}


def _readings(hint: Any, value: Any) -> abc.Iterator[Any]:
    """Yield the conversions of a value to ``hint``. A union may give one for each member."""
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in (typing.Annotated, typing.Required, typing.NotRequired):
        yield from _readings(arguments[0], value)
    elif origin is UnionType:
        for member in arguments:
            yield from _readings(member, value)
    elif inner := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None):
        yield from _readings(inner, value)  # NewType, or a type statement
    elif isinstance(origin, type):
        yield from _as_class(origin, arguments, value)


def _with_models(value: Any, validated: Any) -> Any:
    """Return ``value`` with its dicts replaced by the pydantic models in ``validated``.

    Pydantic's other conversions are ignored. Without such models, ``value`` itself is returned.
    """
    cls = type(value)
    if cls is dict and is_pydantic(type(validated)):
        return validated
    if cls not in (list, tuple, dict) or type(validated) is not cls or len(value) != len(validated):
        return value
    old, new = value, validated
    if cls is dict:  # pair by key, because pydantic reorders a TypedDict's keys
        old, new = value.values(), [validated.get(key, item) for key, item in value.items()]
    items = [a if a is b else _with_models(a, b) for a, b in zip(old, new, strict=True)]
    if all(map(operator.is_, old, items, strict=False)):
        return value
    return dict(zip(value, items, strict=True)) if cls is dict else cls(items)


def _as_class(cls: Any, arguments: tuple[Any, ...], value: Any) -> abc.Iterator[Any]:
    if cls is str and isinstance(value, Promise):
        yield str(value)
    elif cls is Decimal and type(value) is int:
        yield Decimal(value)
    elif cls is bytes and isinstance(value, bytearray):
        yield bytes(value)
    elif issubclass(cls, Enum):  # a model field with choices holds the bare value
        yield from (m for m in cls if type(m.value) is type(value) and m.value == value)
    elif cls in _COLLECTIONS and isinstance(value, (*_ORDERED, abc.Set)):
        yield from _as_collection(cls, arguments, value)
    elif isinstance(value, abc.Mapping) and cls in (dict, abc.Mapping, abc.MutableMapping):
        key, item = arguments or (Any, Any)
        yield {_part(key, k): _part(item, v) for k, v in value.items()}
    elif isinstance(value, abc.Mapping) and hasattr(cls, "__required_keys__"):
        hints = type_hints(cls)
        yield {name: _part(hints.get(name, Any), item) for name, item in value.items()}


def _as_collection(cls: Any, arguments: tuple[Any, ...], value: Any) -> abc.Iterator[Any]:
    items = list(value)
    hints = list(arguments[:1] or [Any]) * len(items)
    if cls is tuple and arguments and arguments[-1] is not ...:
        if len(arguments) != len(items) or not isinstance(value, _ORDERED):
            return
        hints = list(arguments)
    try:
        made = _COLLECTIONS[cls](map(_part, hints, items, strict=False))
    except TypeError:  # the items of a set must be hashable
        return
    yield made


def _part(hint: Any, value: Any) -> Any:
    members = typing.get_args(hint) if typing.get_origin(hint) is UnionType else ()
    if type(value) is hint or type(value) in members:
        return value
    return next(_readings(hint, value), value)
