"""Which attempt makes the calls of this thread, so that its retries and its waiting count.

The calls themselves are noted, for the history of the operation.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

#: Calls of one attempt that its history keeps.
MOST_CALLS = 50


@dataclass(eq=False)
class CallingAttempt:
    """An attempt that calls dependencies.

    :param retry: it is not the first attempt of its operation
    :param waited: seconds since the operation was first deferred
    :param counted: names of the dependencies whose retry budget has counted the attempt
    :param calls: what it has called, in the form in which the history stores it
    :param can_wait: it runs a Celery task that waits when a dependency refuses a call
    :param declared: the ``dependencies`` of its kind; None if it has no kind
    """

    retry: bool
    waited: float
    counted: set[str] = field(default_factory=set)
    calls: list[dict[str, Any]] = field(default_factory=list)
    began: float = field(default_factory=time.monotonic)
    can_wait: bool = False
    declared: tuple[str, ...] | None = None

    def declares(self, dependency: str) -> bool:
        return self.declared is None or dependency in self.declared

    def note(self, dependency: str, result: str, *, since: float) -> None:
        """Note a call that has ended now.

        :param result: ``ok``: the service answered; ``bad``: it failed; ``none``: neither is known
        :param since: when the call began, by the monotonic clock
        """
        if len(self.calls) < MOST_CALLS:
            after, seconds = since - self.began, time.monotonic() - since
            self.calls.append(
                {
                    "dependency": dependency,
                    "after": round(after, 3),
                    "seconds": round(seconds, 3),
                    "result": result,
                }
            )


_current: ContextVar[CallingAttempt | None] = ContextVar("sekali_calling_attempt", default=None)


@contextmanager
def calling(
    *, retry: bool, waited: float, declared: tuple[str, ...] | None = None
) -> Iterator[CallingAttempt]:
    """All calls inside the block belong to one attempt. See :class:`CallingAttempt`."""
    attempt = CallingAttempt(retry=retry, waited=waited, declared=declared)
    token = _current.set(attempt)
    try:
        yield attempt
    finally:
        _current.reset(token)


def running() -> CallingAttempt | None:
    """The attempt of this thread, or None outside of :func:`calling`."""
    return _current.get()


def current() -> CallingAttempt:
    """The attempt of this thread. Outside of :func:`calling`, each call is a new first attempt."""
    return _current.get() or CallingAttempt(retry=False, waited=0)
