"""Compares objects with the types that Stripe's own library gives them."""

from collections.abc import Iterator
from functools import cache
from typing import Any, ClassVar, Literal, Union, get_args, get_origin, get_type_hints

import stripe


def differences(value: Any, wanted: Any, where: str = "") -> Iterator[str]:
    """Yield each member that Stripe does not have, and each value of another type.

    :param wanted: a class of the library, or the annotation of a member
    """
    options = get_args(wanted) if get_origin(wanted) is Union else (wanted,)
    if any(get_origin(option) is Literal for option in options):
        # The library also allows any text, for words that a later version of the API adds.
        options = tuple(option for option in options if option is not str)
    found = [list(_differences(value, option, where)) for option in options]
    # The nearest one: a difference inside says more than that the whole value differs.
    yield from min(found, key=lambda each: (len(each), f"{where} is {value!r}" in each))


def _differences(value: Any, wanted: Any, where: str) -> Iterator[str]:
    origin = get_origin(wanted) or wanted
    if origin is Literal:
        fits = value in get_args(wanted)
    elif _is_object(origin):
        fits = isinstance(value, dict)
    else:
        fits = isinstance(value, origin)
    if not fits:
        yield f"{where} is {value!r}"
    elif origin is list:
        for number, item in enumerate(value):
            yield from differences(item, get_args(wanted)[0], f"{where}[{number}]")
    elif members := _members(wanted):
        for name, item in value.items():
            if name in members:
                yield from differences(item, members[name], f"{where}.{name}")
            else:
                yield f"{where}.{name} is unknown"


def _is_object(wanted: Any) -> bool:
    return isinstance(wanted, type) and issubclass(wanted, stripe.StripeObject)


def _hints(wanted: Any) -> dict[str, Any]:
    """Annotations name classes that the module doesn't import, some of them under other names."""
    names: dict[str, Any] = {}
    while True:
        try:
            return get_type_hints(wanted, localns=names)
        except NameError as error:
            names[error.name] = getattr(stripe, error.name, stripe.StripeObject)


@cache
def _members(wanted: Any) -> dict[str, Any]:
    """The members of a class of the library; empty: it may have any."""
    if not _is_object(wanted):
        return {}
    hints = _hints(wanted)
    return {
        name: hint
        for name, hint in hints.items()
        if get_origin(hint) is not ClassVar and not name.startswith("_")
    }
