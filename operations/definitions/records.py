"""Instances of dataclasses, pydantic models and other classes, across changes of their code.

A value is stored by one release of a project and may be read by an older or a newer one. Its class
may have moved, gained a field or lost one.
"""

import copy
import dataclasses
import inspect
import pkgutil
import typing
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cached_property
from types import MemberDescriptorType
from typing import Any

from operations.errors import BadPayload
from sekali.annotations import type_hints


class UnknownClass(BadPayload):
    """The class of a stored value cannot be imported, for example because it has moved."""


class UnknownField(BadPayload):
    """A stored value has a field that its class lacks here. A newer worker may know it."""


_PRIVATE = "__pydantic_private__"
#: The classes that this process has encoded, by path. A class defined inside a function, as in a
#: test, can't be imported and is found only here.
_classes: dict[str, type] = {}


def path_of(cls: type) -> str:
    path = f"{cls.__module__}:{cls.__qualname__}"
    if origin := getattr(cls, "__pydantic_generic_metadata__", {}).get("origin"):
        # Build the path from the generic class, because the ``__module__`` of RootModel[int] is
        # whichever module used it first.
        path = f"{path_of(origin)}[{cls.__name__.partition('[')[2] or cls.__name__ + ']'}"
    _classes[path] = cls
    return path


def is_pydantic(cls: type) -> bool:
    """Return whether this is a pydantic model, without importing pydantic, which costs 9 MB."""
    return hasattr(cls, "model_dump") and hasattr(cls, "model_fields")


def is_record(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or is_pydantic(cls)


def field_names(cls: Any) -> Collection[str]:
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    return list(cls.model_fields) if is_pydantic(cls) else getattr(cls, "_fields", ())


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes, including its slots.

    :raises TypeError: the class is written in C, so the attributes are not the whole state
    """
    cls = type(value)
    try:
        object.__new__(cls)
    except TypeError:
        raise TypeError(f"An object of type {cls.__name__} is not JSON serializable.") from None
    state: Any = object.__getstate__(value)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    found = {**(attributes or {}), **slots}
    found.pop("__orig_class__", None)  # ``typing`` adds this to an instance of Box[int]
    return found


def without_private(cls: Any, attributes: dict[str, Any]) -> dict[str, Any] | None:
    """Return a pydantic model's attributes without the private and cached ones.

    Return None if there is nothing to leave out.
    """
    cached = [name for name in attributes if isinstance(_declared(cls, name), cached_property)]
    if not (cached or attributes.get(_PRIVATE)):
        return None
    return {name: attributes[name] for name in attributes if name not in cached} | {_PRIVATE: None}


def _declared(cls: type, name: str) -> Any:
    return next((vars(each)[name] for each in cls.__mro__ if name in vars(each)), None)


def given_fields(value: Any) -> list[str]:
    """Return the fields that were set explicitly, instead of keeping their default.

    A worker whose class lacks such a field would not do what the caller asked for.
    """
    cls = type(value)
    if is_pydantic(cls):
        return [name for name in cls.model_fields if name in value.model_fields_set]
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    return [f.name for f in fields if f.init and not _is_default(f, getattr(value, f.name, None))]


def _is_default(field: dataclasses.Field[Any], value: Any) -> bool:
    # Recognize only these three factories. Calling any other might have side effects.
    if field.default_factory in (list, dict, set):
        return type(value) is field.default_factory and not value
    return type(value) is type(field.default) and bool(value == field.default)


def check_known(cls: type, names: Iterable[str]) -> None:
    """Raise :class:`UnknownField` if the class lacks one of these fields."""
    for name in names:
        if name not in field_names(cls) and not hasattr(cls, name):
            raise UnknownField(f"This worker's {cls.__name__} has no field {name!r}.")


def restore(cls: Any, attributes: dict[str, Any]) -> Any:
    """Build an instance from stored attributes without ``__init__``, which may transform them."""
    _add_newer_fields(cls, attributes)
    value = object.__new__(cls)
    _set_attributes(value, attributes)
    if getattr(cls, "__private_attributes__", None) and attributes.get(_PRIVATE) is None:
        # model_post_init() initializes the private attributes, but may also transform a field a
        # second time. So run it on copies of the fields, and then put the originals back.
        fields = {name: attributes[name] for name in field_names(cls)}
        _set_attributes(value, {name: _copy_of(each) for name, each in fields.items()})
        value.model_post_init(None)
        _set_attributes(value, fields)
    return value


def _copy_of(value: Any) -> Any:
    try:
        return copy.deepcopy(value)
    except TypeError:  # a nested model has a lock or a client among its private attributes
        return copy.copy(value) if type(value) in (list, dict, set) else value


def _set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    cls = type(value)
    for name, attribute in attributes.items():
        declared = getattr(cls, name, ...) if name.startswith("__pydantic") else ...
        if declared is None and attribute is None:
            continue  # a RootModel replaces these slots with class attributes of None
        if _is_slot(cls, name) or not hasattr(value, "__dict__"):
            object.__setattr__(value, name, attribute)
        else:
            vars(value)[name] = attribute


def _is_slot(cls: type, name: str) -> bool:
    return any(isinstance(vars(each).get(name), MemberDescriptorType) for each in cls.__mro__)


def _add_newer_fields(cls: Any, attributes: dict[str, Any]) -> None:
    for name in field_names(cls):
        if name in attributes:
            continue
        if is_pydantic(cls):
            if not (info := cls.model_fields[name]).is_required():
                default = info.get_default(call_default_factory=True, validated_data=attributes)
                attributes[name] = default
                continue
        else:
            field = next(each for each in dataclasses.fields(cls) if each.name == name)
            declared = inspect.getattr_static(cls, name, None)
            if inspect.isdatadescriptor(declared) and not _is_slot(cls, name):
                continue  # a descriptor stores its value under another name
            if field.default is not dataclasses.MISSING:
                attributes[name] = field.default
                continue
            if field.default_factory is not dataclasses.MISSING:
                attributes[name] = field.default_factory()
                continue
            if not field.init:
                continue
        raise BadPayload(f"A stored {cls.__name__} lacks {name!r}. Give that field a default.")


def class_at(
    path: str, base: type, hint: Callable[[], Any] | None, fields: Collection[str] = ()
) -> Any:
    """Import a class. If it has moved or was renamed, look for it in the annotation.

    :param hint: returns the annotation of the whole stored value
    :param fields: the names of the stored attributes
    :raises UnknownClass: it is in neither place
    """
    module, _, name = path.partition(":")
    cls = _imported(path)
    if cls is None and (generic := _imported(path.partition("[")[0])):
        # Evaluate the annotation first. Pydantic creates the class for Box[int] only when some code
        # asks for it.
        if hint is not None:
            hint()
        cls = next((each for each in generic.__subclasses__() if path_of(each) == path), generic)
    if cls is None and hint is not None:
        known = [each for each in classes_in(hint(), []) if issubclass(each, base)]
        stored = {each for each in fields if not each.startswith("__")}
        same_name = [c for c in known if c.__name__ == name.partition("[")[0].rpartition(".")[2]]
        alike = same_name or [c for c in known if stored and set(field_names(c)) == stored]
        cls = alike[0] if len(alike) == 1 else None
    if cls is None:
        raise UnknownClass(
            f"The class {path} cannot be imported. If it has moved or was renamed, make it "
            f"available as {name} in {module} again, with an import. Then replay the operation."
        )
    if not issubclass(cls, base):
        raise UnknownClass(f"{path} is not a subclass of {base.__name__}.")
    return cls


def _imported(path: str) -> Any:
    try:
        return _classes.get(path) or pkgutil.resolve_name(path)
    except ImportError, AttributeError, ValueError:
        return None


def classes_in(hint: Any, found: list[type]) -> list[type]:
    """Collect the classes that an annotation names, also in their fields."""
    parts = list(typing.get_args(hint))
    cls = typing.get_origin(hint) or hint
    if isinstance(cls, type) and cls not in found:
        found.append(cls)
        if is_pydantic(cls):
            parts += [info.annotation for info in cls.model_fields.values()]  # type: ignore[attr-defined]
        else:
            with suppress(TypeError):
                parts += type_hints(cls).values()
    for part in parts:
        classes_in(part, found)
    return found
