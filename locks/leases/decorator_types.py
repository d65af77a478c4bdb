"""What type checkers know about a function under ``@leased``.

Callers do not pass ``lease``, and no type can remove a keyword. So a function that has this
parameter accepts any arguments, and every other function keeps its signature.
"""

from collections.abc import Callable
from typing import Any, Protocol, overload

from locks.leases.lease import Lease

#: mypy treats this name as true. mypy can't match one keyword among others, so its types below keep
#: the signature only of a function that has no keyword-only parameter and is never skipped.
MYPY = False


class _TakesLease[T](Protocol):
    def __call__(self, *args: Any, lease: Lease, **kwargs: Any) -> T: ...


class _Positional(Protocol):
    def __call__(self, *args: Any) -> Any: ...


if MYPY:

    class Raising(Protocol):
        @overload
        def __call__[F: _Positional](self, function: F, /) -> F: ...
        @overload
        def __call__[T](self, function: Callable[..., T], /) -> Callable[..., T]: ...

    class Skipping(Protocol):
        def __call__[T](self, function: Callable[..., T], /) -> Callable[..., T | None]: ...

else:

    class Raising(Protocol):
        @overload
        def __call__[T](self, function: _TakesLease[T], /) -> Callable[..., T]: ...
        @overload
        def __call__[**P, T](self, function: Callable[P, T], /) -> Callable[P, T]: ...

    class Skipping(Protocol):
        @overload
        def __call__[T](self, function: _TakesLease[T], /) -> Callable[..., T | None]: ...
        @overload
        def __call__[**P, T](self, function: Callable[P, T], /) -> Callable[P, T | None]: ...
