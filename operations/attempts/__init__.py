"""One attempt at an operation. Start with ``executor``: claim, lease, run, settle, release.

1. The attempt holds its claim:

   - ``fence`` has the right to work on the operation, and commits only under that right.
   - ``heartbeat`` keeps the claim and the lease alive.
   - ``batch`` takes several items through the executor as one attempt.

2. The handler runs:

   - ``claim`` is what it works with: steps, waits and children. ``progress`` publishes its
     progress, and ``stored_log`` keeps what it logs.
   - ``caught_errors`` makes a later run meet the same errors of steps, and ``paths`` lets a test
     notice a later run that takes another path.
   - ``event_loop`` runs an ``async def`` handler, and ``awaiting`` lets that use its claim.
   - ``running_job`` shows the attempt to the project's own leases, and ``argument_rows`` finds the
     model instances among its arguments.

3. It may be interrupted:

   - ``soft_time_limit`` interrupts only the handler, and ``safe_points`` says where it may.
   - ``cancelled_reads`` keeps the transaction usable after a cancelled SELECT.

4. It ends:

   - ``endings`` turns an exception into a retry, a refusal, a deferral or a dead letter.
   - ``unseen_commits`` applies ``invalidates=`` after a handler that is not atomic.
   - ``release`` releases the lease, and publishes the next operation.

5. The next attempt gets a clean database session:

   - ``session`` resets it, and ``tenants`` resets the schema of django-tenants.
   - ``session_changes`` tells whether the project's SQL may have changed it, and
     ``hidden_changes`` whether a trigger, a policy or a function may have.
   - ``closing`` serves a handler that closes its connection.
"""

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
