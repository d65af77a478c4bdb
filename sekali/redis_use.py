"""Tells whether the project uses Redis at all. If not, nothing may try the default address.

Only the app ``operations`` knows the answer. It registers functions here for the lower layers.
"""

from collections.abc import Callable

_deciders: dict[str, Callable[[], bool]] = {"needed": lambda: True, "used": lambda: True}


def decide_by(*, needed: Callable[[], bool], used: Callable[[], bool]) -> None:
    _deciders.update(needed=needed, used=used)


def is_needed() -> bool:
    return _deciders["needed"]()


def is_used() -> bool:
    """Return whether the project has configured Redis or needs it, other than for counters."""
    return _deciders["used"]()
