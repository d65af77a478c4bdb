"""Tells which ``@leased`` decorators a function has."""

from functools import partial

#: The attribute in which a function has the wrapper of each of its ``@leased``. ``functools.wraps``
#: copies it to the decorators above, and so to the function that a job runs.
ATTRIBUTE = "sekali_leases"


def of(function: object) -> tuple[object, ...]:
    """Return the wrappers that ``@leased`` has put around the function, innermost first."""
    if isinstance(function, partial) and not hasattr(function, ATTRIBUTE):
        return of(function.func)
    return getattr(function, ATTRIBUTE, ())


def ends_with_lease(function: object) -> bool:
    """Whether ``@leased`` is its outermost decorator, so that no code follows the release."""
    return getattr(function, "__func__", function) in of(function)
