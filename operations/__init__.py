"""Operations that happen once.

:func:`operation` declares an operation, its ``enqueue()`` makes a call, and a :class:`Handle`
follows that call. A handler may take a :class:`Claim`, and :class:`Dependency` guards the handler's
requests to other services.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a project imports this package before it starts.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.attempts.claim import Claim
    from operations.database import DatabaseUnavailable
    from operations.dependencies import Dependency
    from operations.errors import (
        BadPayload,
        BadResult,
        Cancelled,
        ClaimLost,
        DependencyError,
        InvalidKey,
        KeyReused,
        NotAccepting,
        NotReady,
        OperationFailed,
        OperationNotFound,
        QuotaUsedUp,
        Refused,
        UnknownKind,
        UnusableAnswer,
    )
    from operations.python_api.current_claim import current_claim
    from operations.python_api.decorator import operation
    from operations.python_api.enqueueing import Enqueuer
    from operations.python_api.handles import Handle, Progress
    from operations.python_api.open_calls import open_calls
    from operations.submission import submit
else:
    _HOMES = ("errors", "database", "submission", "python_api.handles", "dependencies")
    _API = (
        "python_api.current_claim",
        "python_api.open_calls",
        "python_api.enqueueing",
        "attempts.claim",
        "python_api.decorator",
    )
    __getattr__ = lazy.exports(__name__, *_HOMES, *_API)

__all__ = [
    # declaring an operation
    "Claim",
    "Dependency",
    "current_claim",
    "operation",
    # calling an operation from code
    "Enqueuer",
    "Handle",
    "Progress",
    "open_calls",
    "submit",
    # exceptions that a caller may get
    "DatabaseUnavailable",
    "InvalidKey",
    "KeyReused",
    "NotAccepting",
    "OperationFailed",
    "OperationNotFound",
    "QuotaUsedUp",
    "UnknownKind",
    # what a handler may raise
    "BadPayload",
    "BadResult",
    "Cancelled",
    "ClaimLost",
    "DependencyError",
    "NotReady",
    "Refused",
    "UnusableAnswer",
]
