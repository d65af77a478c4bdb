"""The warning about a lease that ends before the transaction around it commits."""

import contextlib
import inspect

from django.db import connections

from locks.transactions import is_in_own_block
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)

_REMEDY = (
    "The lease was released inside an open transaction, so its next holder may read rows that "
    "this one is about to change. Take the lease outside transaction.atomic(), pass "
    "until_commit=True, or guard the rows with fenced_update()."
)

_warned_places: set[str] = set()


def warn_if_in_transaction(key: str, function_name: str) -> None:
    """Log ``lease_released_before_commit`` if a transaction is open.

    A process logs the warning once for each place in the project's code.

    :param function_name: the function that ``@leased`` decorates; empty for a ``with`` block
    """
    if not any(is_in_own_block(each) for each in connections.all(initialized_only=True)):
        return
    place = function_name or _line_of_block()
    if place not in _warned_places:
        _warned_places.add(place)
        fields = {"resource": key, "place": place, "reason": _REMEDY}
        log.warning("lease_released_before_commit", extra=fields)


def _line_of_block() -> str:
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if not module.startswith("locks.") and module != contextlib.__name__:
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return "unknown"
