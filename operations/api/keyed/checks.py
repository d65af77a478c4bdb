"""The system check of the ``@idempotent`` views in the project's URLs."""

from collections.abc import Iterable, Iterator
from typing import Any

from django.core import checks
from django.db import connection

from operations.api.keyed.options import ATTRIBUTE, NEEDS_MARK, UNSAFE_METHODS, is_marked_non_atomic


def check(callbacks: Iterable[Any]) -> Iterator[checks.CheckMessage]:
    """Report views that would refuse every key, or that a misspelled action leaves unprotected."""
    reported = set()
    # A base view may name actions that only some of its subclasses have. They share its list.
    unused: dict[int, tuple[str, set[str]]] = {}
    for callback in callbacks:
        cls: Any = getattr(callback, "cls", None)
        if (options := getattr(cls, ATTRIBUTE, None)) is None:
            continue
        actions = _unsafe_actions(callback)
        _, names = unused.setdefault(
            id(options.actions), (cls.__name__, {*(options.actions or ())})
        )
        names -= {*actions, *map(str.upper, actions)}
        needs_mark = options.atomic is False and connection.settings_dict["ATOMIC_REQUESTS"]
        is_refused = needs_mark and not is_marked_non_atomic(callback)
        if is_refused and any(map(options.covers, actions)) and cls not in reported:
            reported.add(cls)
            yield checks.Error(NEEDS_MARK, obj=cls.__name__, id="operations.E050")
    for view, names in unused.values():
        for name in sorted(names):
            yield checks.Warning(
                f"@idempotent names the action {name!r}, but no URL sends an unsafe method to it.",
                hint='A ViewSet has actions such as "create", and an APIView such as "post".',
                obj=view,
                id="operations.W051",
            )


def _unsafe_actions(callback: Any) -> list[str]:
    if actions := getattr(callback, "actions", None):
        return [actions[method] for method in UNSAFE_METHODS if method in actions]
    return [method for method in UNSAFE_METHODS if hasattr(callback.cls, method)]
