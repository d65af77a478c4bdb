"""One attempt at an operation. Start with ``executor.py``: claim, lease, run, settle, release."""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.attempts.claim import Claim
    from operations.attempts.endings import DeliveryOutcome
    from operations.attempts.executor import defer_unknown_kind, execute, revoke
    from operations.attempts.release import complete_rescue, publish_woken
else:
    __getattr__ = lazy.exports(__name__, "claim", "endings", "executor", "release")

__all__ = [
    "Claim",
    "DeliveryOutcome",
    "complete_rescue",
    "defer_unknown_kind",
    "execute",
    "publish_woken",
    "revoke",
]
