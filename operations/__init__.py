"""Operations that happen once.

:func:`operation` declares a kind of operation, its ``enqueue()`` starts one, and a :class:`Handle`
follows it. A handler may take a :class:`Claim`; :class:`Dependency` guards its outside calls.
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
    from operations.submission import submit
else:
    _HOMES = ("errors", "database", "submission", "python_api.handles", "dependencies")
    _API = (
        "python_api.current_claim",
        "python_api.enqueueing",
        "attempts.claim",
        "python_api.decorator",
    )
    __getattr__ = lazy.exports(__name__, *_HOMES, *_API)

__all__ = [
    # registering a kind
    "Claim",
    "Dependency",
    "current_claim",
    "operation",
    # starting an operation from code
    "Enqueuer",
    "Handle",
    "Progress",
    "submit",
    # what a caller may meet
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
