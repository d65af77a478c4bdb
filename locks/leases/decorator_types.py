"""What type checkers know about a function under ``@leased``.

Callers do not pass ``lease``, and no type can remove a keyword. So a function that has this
parameter accepts any arguments, and every other function keeps its signature.
"""

from collections.abc import Callable
from typing import Any, ParamSpec, Protocol, TypeVar, overload

from locks.leases.lease import Lease

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

#: mypy treats this name as true. mypy can't match one keyword among others, so its types below keep
#: the signature only of a function that has no keyword-only parameter and is never skipped.
MYPY = False


class _TakesLease(Protocol[T_co]):
    def __call__(self, *args: Any, lease: Lease, **kwargs: Any) -> T_co: ...


class _Positional(Protocol):
    def __call__(self, *args: Any) -> Any: ...


F = TypeVar("F", bound=_Positional)

if MYPY:

    class Raising(Protocol):
        @overload
        def __call__(self, function: F, /) -> F: ...
        @overload
        def __call__(self, function: Callable[..., T], /) -> Callable[..., T]: ...

    class Skipping(Protocol):
        def __call__(self, function: Callable[..., T], /) -> Callable[..., T | None]: ...

else:

    class Raising(Protocol):
        @overload
        def __call__(self, function: _TakesLease[T], /) -> Callable[..., T]: ...
        @overload
        def __call__(self, function: Callable[P, T], /) -> Callable[P, T]: ...

    class Skipping(Protocol):
        @overload
        def __call__(self, function: _TakesLease[T], /) -> Callable[..., T | None]: ...
        @overload
        def __call__(self, function: Callable[P, T], /) -> Callable[P, T | None]: ...
