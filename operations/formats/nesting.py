"""Limits how deeply a call's arguments are nested.

Much code recurses over arguments. A prefork worker, for example, exits if it can't pickle them.
"""

from collections.abc import Iterable
from typing import Any

#: The most levels of lists and dictionaries in one argument.
LIMIT = 200
TOO_DEEP = f"An argument is nested more than {LIMIT} levels deep."
_NESTED = list, tuple, dict


def is_too_deep(values: Iterable[Any], limit: int = LIMIT) -> bool:
    """Return whether one of the values is nested more than ``limit`` levels deep."""
    seen: set[int] = set()  # pickled data may contain itself
    for _ in range(limit + 1):
        inner: list[Any] = []
        is_level = False
        for each in values:
            if isinstance(each, _NESTED) and id(each) not in seen:
                seen.add(id(each))
                inner += each.values() if isinstance(each, dict) else each
                is_level = True
        if not is_level:
            return False
        values = inner
    return True


def is_call_too_deep(args: Any, kwargs: Any, canvas: Iterable[Any] = ()) -> bool:
    """Return whether a task's call is too deep. The signatures of its canvas get more room."""
    return is_too_deep((args, kwargs), LIMIT + 1) or is_too_deep(canvas, 2 * LIMIT)
