"""Whether the project has a Redis at all. If not, nothing may try its default address.

Only the app ``operations`` can tell, and it says so here for the layers below it.
"""

from collections.abc import Callable

_deciders: list[Callable[[], bool]] = []


def decide_by(decider: Callable[[], bool]) -> None:
    _deciders[:] = [decider]


def is_needed() -> bool:
    return all(decider() for decider in _deciders)
