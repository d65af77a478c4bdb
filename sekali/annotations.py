"""Reading annotations that may name what is imported only under ``TYPE_CHECKING``.

Such an annotation need not be a string, and merely asking for a signature evaluates it.
"""

import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    return inspect.signature(  # noqa: TID251
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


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
