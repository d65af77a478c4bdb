"""What a handler may raise and how that ends the attempt; then what a caller may meet.

A handler that returns has succeeded. Any exception that is neither listed here nor in the kind's
``autoretry_for`` counts as a bug.
"""

import uuid
from datetime import timedelta
from typing import Any

from django.core.exceptions import ObjectDoesNotExist

from sekali.names import name_of


def _seconds(delay: float | timedelta) -> float:
    """Raise in the handler. An error while its ending is stored would look like a lost worker."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
    if not abs(seconds) < 1e10:
        raise ValueError(f"{delay!r} is not a usable delay.")
    return seconds


class Refused(Exception):
    """A final business decision, such as "out of stock". The operation ends ``failed``.

    :param code: short and stable, for programs, e.g. ``out_of_stock``
    :param detail: a sentence for people
    """

    def __init__(self, code: str, detail: str = "") -> None:
        super().__init__(code, detail)
        self.code = code if isinstance(code, str) else str(code)  # type: ignore[redundant-expr]
        self.detail = detail or code


class NotReady(Exception):
    """The operation cannot run now. It is tried again later, and no attempt is counted.

    :param delay: seconds to wait, or a timedelta
    :param why: a sentence for operators
    :param dependency: the name of the dependency that it waits for, if any
    """

    #: A ``Dependency`` has raised it, and not the job's own code.
    is_imposed = False
    # That dependency's bulkhead is full, which says nothing against the service.
    waits_for_share = False

    def __init__(self, delay: float | timedelta, why: str = "", *, dependency: str = "") -> None:
        super().__init__(delay, why)
        self.delay = _seconds(delay)
        self.why = why
        self.dependency = dependency


class DependencyError(Exception):
    """A dependency failed in a way that may pass. The attempt is retried with backoff.

    :param dependency: its name, e.g. ``payments``
    :param detail: a sentence for operators
    :param retry_after: how long the dependency asked to wait, in seconds, if it did
    """

    def __init__(
        self, dependency: str, detail: str = "", *, retry_after: float | timedelta | None = 0
    ) -> None:
        super().__init__(dependency, detail)
        self.dependency = str(name_of(dependency))
        self.detail = detail
        self.retry_after = _seconds(retry_after or 0)

    def __str__(self) -> str:
        return f"{self.dependency}: {self.detail}" if self.detail else self.dependency


class BadPayload(Exception):
    """The stored payload can never be processed. The operation is ``dead`` at once."""


class BadResult(BadPayload):
    """The handler's result is too large or has no JSON form. The operation is ``dead`` at once."""


class UnusableAnswer(Exception):
    """A dependency responded with data that nobody can use. The operation is ``dead`` at once.

    It says nothing about the health of the dependency, so that one user's broken data does not
    open the circuit breaker for everybody.

    :param dependency: its name, e.g. ``supplier``
    :param detail: a sentence for operators that names what is broken
    """

    def __init__(self, dependency: str, detail: str) -> None:
        super().__init__(dependency, detail)
        self.dependency = dependency
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.dependency}: {self.detail}"


class ClaimLost(Exception):
    """This worker does not hold the operation any more, and must not change anything.

    It rolls the fenced transaction back. A handler must not catch it.
    """


class Cancelled(BaseException):
    """Raised in a handler whose operation was asked to cancel. A handler must not swallow it."""


class UnknownKind(LookupError):
    """This process knows no kind of this name. A newer version may know it."""


class InvalidKey(ValueError):
    """An idempotency key is not 1 to 255 visible ASCII characters."""


class KeyReused(Exception):
    """The key belongs to an earlier request with other input.

    :param operation: the operation of that request, as a client may see it
    """

    def __init__(self, operation: dict[str, Any]) -> None:
        super().__init__(operation["id"])
        self.operation = operation

    def __str__(self) -> str:
        return f"The key belongs to operation {self.operation['id']}, which has other input."


class NotAccepting(Exception):
    """The kind accepts no new operations now.

    :param overloaded: whether too much is waiting; otherwise an operator has stopped the kind
    :param wait: seconds after which to try again
    """

    def __init__(self, kind: str, overloaded: bool, wait: int) -> None:
        super().__init__(kind, overloaded, wait)
        self.kind = kind
        self.overloaded = overloaded
        self.wait = wait

    def __str__(self) -> str:
        why = "is overloaded" if self.overloaded else "was stopped by an operator"
        return f"{self.kind} {why}. Try again in {self.wait} s."


class QuotaUsedUp(Exception):
    """The owner has too many operations of the kind.

    :param wait: seconds after which to try again
    """

    def __init__(self, kind: str, wait: int) -> None:
        super().__init__(kind, wait)
        self.kind = kind
        self.wait = wait

    def __str__(self) -> str:
        return f"The owner's quota for {self.kind} is used up. Try again in {self.wait} s."


class OperationNotFound(LookupError, ObjectDoesNotExist):
    """No such operation exists: the id is wrong, or it was rolled back or pruned."""


class OperationFailed(Exception):
    """The operation has ended without a result.

    :param state: ``failed``, ``dead`` or ``cancelled``
    :param error: the problem object that REST clients see
    """

    def __init__(self, id: uuid.UUID, state: str, error: dict[str, Any] | None) -> None:
        super().__init__(id, state, error)
        self.id = id
        self.state = state
        self.error = error

    def __str__(self) -> str:
        detail = (self.error or {}).get("detail", "")
        if self.state == "dead":
            detail = f"To see why, run: python manage.py operation {self.id}"
        return f"Operation {self.id} ended as {self.state}. {detail}".strip()
