"""Duties: periodic functions that higher layers register for the dispatcher to call.

A duty can be added before Django is set up.
"""

import math
from collections.abc import Callable, Iterator

from django.utils.module_loading import import_string

_intervals: dict[str, float] = {}
#: Functions that send calls which wait for a rate, each with the monotonic time at which its rate
#: has room. Between its rounds, the dispatcher removes and calls them when any rate has room.
on_room: dict[Callable[[], object], float] = {}
#: Advances the bulk actions, and returns the seconds until one needs another step. Unlike a duty,
#: this and the next function also run when the round fails. ``operations.wiring`` sets both.
before_round: Callable[[], float] = lambda: math.inf  # noqa: E731
#: Brings the counts of the dead letters' groups up to date.
after_round: Callable[[], object] = lambda: None  # noqa: E731


def add(path: str, *, every: float = 0) -> None:
    """Register a function to be called periodically while this process dispatches.

    The function runs in the dispatcher's thread, outside any transaction. So it must be quick, and
    use ``helper_threads`` for any server but PostgreSQL. It must look for work with
    ``database.search()`` or ``finds()``, which cost no extra query while there is none.

    Other processes may run the function at the same time. An exception is logged, and after
    ``BrokerUnavailable`` another process takes over dispatching.

    :param path: the function's dotted name, so that only a dispatcher has to import it
    :param every: the seconds between two calls. By default, each pass of the dispatcher makes one
    """
    _intervals[path] = every


def names() -> list[str]:
    return list(_intervals)


def load() -> Iterator[tuple[float, Callable[[], object]]]:
    """Import each duty, and yield its interval and its function."""
    for path, seconds in list(_intervals.items()):
        yield seconds, import_string(path)
