"""Limits how deeply a call's arguments are nested.

Much code recurses over arguments. A prefork worker, for example, exits if it can't pickle them.
"""

from collections.abc import Iterable
from typing import Any

#: The most levels of lists and dictionaries in one argument.
LIMIT = 200
TOO_DEEP = f"An argument is nested more than {LIMIT} levels deep."


def is_too_deep(values: Iterable[Any], limit: int = LIMIT) -> bool:
    """Return whether one of the values is nested more than ``limit`` levels deep."""
    seen: set[int] = set()  # pickled data may contain itself
    for _ in range(limit + 1):
        level = {id(each): each for each in values if isinstance(each, (list, tuple, dict))}
        if not (new := [each for key, each in level.items() if key not in seen]):
            return False
        seen.update(level)
        values = [item for one in new for item in (one.values() if isinstance(one, dict) else one)]
    return True


def is_call_too_deep(args: Any, kwargs: Any, canvas: Iterable[Any] = ()) -> bool:
    """Return whether a task's call is too deep. The signatures of its canvas get more room."""
    return is_too_deep((args, kwargs), LIMIT + 1) or is_too_deep(canvas, 2 * LIMIT)
