"""Whether the project has a Redis at all. If not, nothing may try its default address.

Only the app ``operations`` can tell, and it says so here for the layers below it.
"""

from collections.abc import Callable

_deciders: dict[str, Callable[[], bool]] = {"needed": lambda: True, "used": lambda: True}


def decide_by(*, needed: Callable[[], bool], used: Callable[[], bool]) -> None:
    _deciders.update(needed=needed, used=used)


def is_needed() -> bool:
    return _deciders["needed"]()


def is_used() -> bool:
    """Whether it does more than keep counters, so that it must meet the demands of leases."""
    return _deciders["used"]()
