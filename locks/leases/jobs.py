"""What leases need to know about the job in which they are taken.

``locks`` runs no jobs. The app ``operations`` sets :data:`current` during each attempt.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol


class Job(Protocol):
    """One attempt at an operation or at a durable Celery task."""

    #: The leases that the job releases when its open transaction has ended, by their keys.
    kept_leases: dict[str, Any]
    #: The wrappers of ``@leased`` on :attr:`function`, or on a step's, that it is inside of now.
    entered: set[object]
    #: Those that have called their function in this attempt.
    begun: set[object]

    @property
    def function(self) -> object:
        """The project's function that the job runs, with all its decorators."""

    @property
    def is_in_own_transaction(self) -> bool:
        """Whether a transaction is open that Sekali has begun for the job."""

    @property
    def resource_lease(self) -> Any:
        """The ``Lease`` that Sekali has taken for the job's resource, or None."""

    @property
    def owner_prefix(self) -> str:
        """The hexadecimal digits that begin the owner token of each lease of this attempt."""

    def wait_if_own(self, key: str, holder: str, remaining: float) -> None:
        """Raise an error that makes the job wait, if ``holder`` is one of its earlier attempts.

        Raise :class:`LeaseHeld` if it holds the lease as its resource, since no wait would help.
        """

    def skip_or_wait(self, key: str, *, has_begun: bool) -> None:
        """Record that the job skips its function, or raise an error that makes it wait.

        :param has_begun: the caller knows of earlier work. So may the job
        """

    def leased_function_began(self, wrapper: object, lease: Any) -> None:
        """Note that a wrapper of ``@leased`` on :attr:`function` has got its ``Lease``."""

    def leased_function_returned(self) -> None:
        """Note that :attr:`function` has done its work, although its lease may turn out lost."""

    def leased_function_ended(self, wrapper: object) -> None:
        """Release the resource's lease, if :attr:`function` has shared it and is now over."""

    def invalidate_early(self) -> None:
        """Delete the cached values that the job declares, since its writes have committed."""

    def note_rows(self) -> None:
        """Remember the model arguments as they are before :attr:`function` is called."""

    def with_fresh_rows(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the function's arguments, with the model instances among them read again."""


current: ContextVar[Job | None] = ContextVar("job", default=None)
#: The function of the step that is running.
step_function: ContextVar[object] = ContextVar("step_function", default=None)


@contextmanager
def in_step(function: object) -> Iterator[None]:
    """Surround the call of a step's function."""
    token = step_function.set(function)
    try:
        yield
    finally:
        step_function.reset(token)


def owner_prefix() -> str:
    """Return the start of a new owner token, which is empty outside a job."""
    job = current.get()
    return "" if job is None else job.owner_prefix
