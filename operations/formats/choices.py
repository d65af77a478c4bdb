"""Values of columns that tables, statements, clients and operators share.

No models here: code that needs only these names may run before Django has loaded the apps.
"""

from django.db import models


class State(models.TextChoices):
    """The states of a call. ``operations.store`` shows every transition between them."""

    #: The call waits for a worker, for its resource, or for a retry.
    PENDING = "pending"
    #: A worker has claimed the call.
    RUNNING = "running"
    #: The call's effects are committed. This state is final.
    DONE = "done"
    #: The call was refused for a business reason, such as "out of stock". This state is final, and
    #: nobody needs to act.
    FAILED = "failed"
    #: The call cannot succeed, or has no attempts left. An operator must replay or discard it.
    DEAD = "dead"
    #: The call was cancelled, or an operator discarded its dead letter. This state is final.
    CANCELLED = "cancelled"


#: The unique index that keeps two calls with the same resource from running at once. A worker whose
#: claim violates the index treats the resource as busy.
ONE_RUNNING_PER_RESOURCE = "operations_one_running_per_resource"

OPEN = (State.PENDING, State.RUNNING)
ENDED = (State.DONE, State.FAILED, State.DEAD, State.CANCELLED)


class LetterState(models.TextChoices):
    """The states of a dead letter."""

    #: The dead letter waits for an operator.
    OPEN = "open"
    #: An operator discarded the dead letter, and a compensation is undoing the call's effects.
    DISCARDING = "discarding"
    REPLAYED = "replayed"
    DISCARDED = "discarded"


UNSETTLED = (LetterState.OPEN, LetterState.DISCARDING)


class LinksSent(models.TextChoices):
    """Which ``link`` callbacks were sent, if a Celery call failed after its function returned."""

    ALL = "all"
    #: Sending failed half-way, so it is not known which callbacks were sent.
    SOME = "some"
    NONE = "none"


class RunAction(models.TextChoices):
    """What a bulk action on dead letters does."""

    REPLAY = "replay"
    DISCARD = "discard"


class BulkAction(models.TextChoices):
    """What a bulk action on calls, rather than on dead letters, does."""

    CANCEL = "cancel", "Cancel"
    RUN_AGAIN = "run_again", "Run again"


class RunState(models.TextChoices):
    """The states of a bulk action."""

    RUNNING = "running"
    PAUSED = "paused"
    DONE = "done"
    CANCELLED = "cancelled"


class ItemState(models.TextChoices):
    """The states of one dead letter or call in a bulk action."""

    WAITING = "waiting"
    #: The bulk action has acted on the item, and the call has not ended yet.
    IN_PROGRESS = "in_progress"
    SUCCEEDED = "succeeded"
    #: The replayed call has ended as ``failed``, which needs no dead letter.
    REFUSED = "refused"
    #: The work is due later, and the bulk action doesn't wait for it.
    POSTPONED = "postponed"
    #: The replayed call is dead again, and has a new dead letter.
    FAILED = "failed"
    #: Nothing was done. The item's note says why.
    SKIPPED = "skipped"


class Outcome(models.TextChoices):
    """How an attempt ended."""

    DONE = "done"
    REFUSED = "refused"
    RETRY = "retry"
    DEAD = "dead"
    #: The attempt's worker is gone.
    LOST = "lost"
    #: Celery's remote control ended the attempt, or the attempt was interrupted. This outcome is
    #: not an error, and uses no retry.
    REVOKED = "revoked"


#: The ``error_type`` of a revoked attempt that a stopping worker or a lost lease has interrupted.
INTERRUPTED = "Interrupted"
#: The key in the details of an attempt that went on after one of its leases was lost.
LOST_LEASE_KEY = "lost_lease"


class Category(models.TextChoices):
    """The cause of a failure, which tells who should look into it."""

    DATA = "data", "the payload is wrong"
    BUG = "bug", "our code is wrong"
    DEPENDENCY = "dependency", "a dependency failed"
    TIMEOUT = "timeout", "the attempt took too long"
    WORKER_LOST = "worker_lost", "the worker died"
    LOCK = "lock", "the resource stayed busy"
    UNROUTABLE = "unroutable", "no worker can read the message"
    DRIFT = "drift", "our data and another service's disagree"
