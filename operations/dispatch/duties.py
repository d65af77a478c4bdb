"""Periodic work that higher layers give to the dispatcher. Django need not be set up to add one."""

from collections.abc import Callable, Iterator

from django.utils.module_loading import import_string

_intervals: dict[str, float] = {}


def add(path: str, *, every: float = 0) -> None:
    """Have a function called while this process dispatches.

    It runs in the dispatcher's thread and outside any transaction, so it must be quick, and leave
    any server but PostgreSQL to ``helper_threads``. Other processes may run it at the same time. An
    exception is logged, and after ``BrokerUnavailable`` another process gets its turn to dispatch.
    It must look for work with ``database.search()`` or ``finds()``, which are free while idle.

    :param path: the function's dotted name, so that only a dispatcher has to import it
    :param every: the seconds between two calls. By default, it is called in each round
    """
    _intervals[path] = every


def names() -> list[str]:
    return list(_intervals)


def load() -> Iterator[tuple[float, Callable[[], object]]]:
    """Each duty's interval and function."""
    for path, seconds in list(_intervals.items()):
        yield seconds, import_string(path)
