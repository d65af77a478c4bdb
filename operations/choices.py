"""Values of columns that tables, statements, clients and operators share.

No models here: code that needs only these names may run before Django has loaded the apps.
"""

from django.db import models


class State(models.TextChoices):
    """The states of an operation. ``operations.states`` shows every way between them."""

    #: Waits for a worker, for its resource, or for a retry.
    PENDING = "pending"
    #: A worker has claimed it.
    RUNNING = "running"
    #: Its effects are committed. Final.
    DONE = "done"
    #: It ended with a business answer, such as "out of stock". Final; nobody must act.
    FAILED = "failed"
    #: It cannot succeed, or has no attempts left. An operator must replay or discard it.
    DEAD = "dead"
    #: It never began, or an operator discarded it. Final.
    CANCELLED = "cancelled"


#: The unique index that keeps two operations of one resource from running at once. A claim that
#: violates it finds the resource busy.
ONE_RUNNING_PER_RESOURCE = "operations_one_running_per_resource"

OPEN = (State.PENDING, State.RUNNING)
ENDED = (State.DONE, State.FAILED, State.DEAD, State.CANCELLED)


class LetterState(models.TextChoices):
    """The states of a dead letter."""

    #: Waits for an operator.
    OPEN = "open"
    #: An operator discarded it, and a compensation is undoing the effects of its operation.
    DISCARDING = "discarding"
    REPLAYED = "replayed"
    DISCARDED = "discarded"


UNSETTLED = (LetterState.OPEN, LetterState.DISCARDING)


class LinksSent(models.TextChoices):
    """Which of a task's links were sent, when it failed after its function had finished."""

    ALL = "all"
    #: Sending has failed half-way, so it is not known which.
    SOME = "some"
    NONE = "none"


class RunAction(models.TextChoices):
    """What a replay run does with its dead letters."""

    REPLAY = "replay"
    DISCARD = "discard"


class BulkAction(models.TextChoices):
    """What a bulk run does. That is a replay run over operations, and not over dead letters."""

    CANCEL = "cancel", "Cancel"
    RUN_AGAIN = "run_again", "Run again"


class RunState(models.TextChoices):
    """The states of a replay run."""

    RUNNING = "running"
    PAUSED = "paused"
    DONE = "done"
    CANCELLED = "cancelled"


class ItemState(models.TextChoices):
    """The states of one dead letter in a replay run."""

    WAITING = "waiting"
    #: It is replayed, and its operation has not ended.
    IN_PROGRESS = "in_progress"
    SUCCEEDED = "succeeded"
    #: Its operation is dead again, and has a new dead letter.
    FAILED = "failed"
    #: Nothing was done. Its note says why.
    SKIPPED = "skipped"


class Outcome(models.TextChoices):
    """How an attempt ended."""

    DONE = "done"
    REFUSED = "refused"
    RETRY = "retry"
    DEAD = "dead"
    #: Its worker is gone.
    LOST = "lost"
    #: Remote control ended it, or it was interrupted. It is no error, and uses no retry.
    REVOKED = "revoked"


#: The ``error_type`` of a revoked attempt that a stopping worker or a lost lease has interrupted.
INTERRUPTED = "Interrupted"


class Category(models.TextChoices):
    """What caused a failure; it tells who must look at it."""

    DATA = "data", "the payload is wrong"
    BUG = "bug", "our code is wrong"
    DEPENDENCY = "dependency", "a dependency failed"
    TIMEOUT = "timeout", "the attempt took too long"
    WORKER_LOST = "worker_lost", "the worker died"
    LOCK = "lock", "the resource stayed busy"
    UNROUTABLE = "unroutable", "no worker can read the message"
    DRIFT = "drift", "our data and another service's disagree"
