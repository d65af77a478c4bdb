"""Reading annotations that may name what is imported only under ``TYPE_CHECKING``.

Such an annotation need not be a string, and merely asking for a signature evaluates it.
"""

import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    signature = inspect.signature(  # noqa: TID251
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )
    # ``method_decorator`` passes a bound method that has the signature of the unbound one.
    if next(iter(signature.parameters), "") == "self" and instance_of(function) is not None:
        return signature.replace(parameters=list(signature.parameters.values())[1:])
    return signature


def instance_of(function: Callable[..., Any]) -> object:
    """Return the object of a bound method, also in the form that ``method_decorator`` passes."""
    inner = inspect.unwrap(
        function, stop=lambda each: inspect.ismethod(each) or type(each) is partial
    )
    return getattr(inner.func if type(inner) is partial else inner, "__self__", None)


def resolve(written: Any, namespace: dict[str, Any], *, include_extras: bool = False) -> Any:
    """Return the type that one annotation stands for.

    :raises NameError: the annotation has a name that is not defined at run time
    """
    holder: Any = SimpleNamespace(__annotations__={"value": written})
    return typing.get_type_hints(holder, namespace, include_extras=include_extras)["value"]


def type_hints(owner: Any) -> dict[str, Any]:
    """Return ``typing.get_type_hints()``, but with ``Any`` for each unresolvable annotation."""
    try:
        return typing.get_type_hints(owner)
    except NameError:
        hints = {}
    for part in reversed(owner.__mro__) if isinstance(owner, type) else [inspect.unwrap(owner)]:
        namespace = getattr(sys.modules.get(part.__module__), "__dict__", {})
        for name, written in get_annotations(part, format=Format.FORWARDREF).items():
            try:
                hints[name] = resolve(written, namespace)
            # TypeError comes from ClassVar, which can't be resolved outside its class.
            except NameError, TypeError:
                hints[name] = Any
    return hints
