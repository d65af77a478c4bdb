"""What leases need to know about the job in which they are taken.

``locks`` runs no jobs. The app ``operations`` sets :data:`current` during each attempt.
"""

from contextvars import ContextVar
from typing import Any, Protocol


class Job(Protocol):
    """One attempt at an operation or at a durable Celery task."""

    #: The leases that the job releases when its open transaction has ended, by their keys.
    kept_leases: dict[str, Any]
    #: The marks of those ``@leased`` decorators on :attr:`function` that it is inside of now.
    entered: set[object]

    @property
    def function(self) -> object:
        """The project's function that the job runs, with all its decorators."""

    @property
    def is_in_own_transaction(self) -> bool:
        """Whether a transaction is open that Sekali has begun for the job."""

    @property
    def owner_prefix(self) -> str:
        """The hexadecimal digits that begin the owner token of each lease of this attempt."""

    def wait_if_own(self, key: str, holder: str, remaining: float) -> None:
        """Raise an error that makes the job wait, if ``holder`` is one of its earlier attempts.

        Raise :class:`LeaseHeld` if it holds the lease as its resource, since no wait would help.
        """

    def with_fresh_rows(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the function's arguments, with the model instances among them read again."""


current: ContextVar[Job | None] = ContextVar("job", default=None)


def owner_prefix() -> str:
    """Return the start of a new owner token, which is empty outside a job."""
    job = current.get()
    return "" if job is None else job.owner_prefix
