"""Running an ended operation again, as a new one with the same input and context.

The old operation keeps its ending and its idempotency key, because its client has seen them. The
link between the two is in the audit log, which has an entry for each.
"""

import json
import uuid

from django.db import transaction
from django.db.models import CharField, Exists, OuterRef, Q, Value
from django.db.models.functions import Cast, Concat

from operations.choices import State
from operations.controls import audit, kind_names
from operations.controls.audit import Author
from operations.errors import BadPayload, NotAccepting, NotReady
from operations.kinds import UnknownKind, drf, registry
from operations.kinds.payload import Input
from operations.models import AuditEntry, Operation
from operations.schedules.stored import repetition_of
from operations.selection.interventions import NotPossible
from operations.submission import Submission
from sekali import task_ids
from sekali.celery_kinds import CELERY_PREFIX, as_new_task, is_erased, is_opaque, on_its_own

#: An operation that has expired is ``cancelled``.
STATES = (State.FAILED, State.CANCELLED)
#: The actions in the audit log, about the old operation and about the new one.
RUN_AGAIN, REPEAT = "operation.run_again", "operation.repeat"

_LINKS = AuditEntry.objects.filter(action=RUN_AGAIN, after__isnull=False)
_SUBJECT = Concat(Value("operation:"), Cast(OuterRef("pk"), CharField()))
IS_REPEATED = Q(Exists(_LINKS.filter(subject=_SUBJECT)))
#: The operations for which it is worth asking :func:`obstacle`.
CANDIDATES = Q(~IS_REPEATED, state__in=STATES)
#: The ended operations that have lost their arguments, as :func:`obstacle` tells it of one.
IS_ERASED = Q(payload={}, validated=None) | Q(
    ~Q(payload__celery__has_key="delivery_info"),
    kind__startswith=CELERY_PREFIX,
    payload__has_keys=["celery", "args", "kwargs"],
    payload__args=[],
    payload__kwargs={},
)
ERASED, REPEATED = "Its arguments are no longer stored.", "It has been run again already."
#: The only ones of Celery's own tasks that do the project's work, and do not steer a canvas.
_MAPS = (f"{CELERY_PREFIX}celery.map", f"{CELERY_PREFIX}celery.starmap")


def successor(operation: Operation) -> str:
    """The id of the operation that has run this one again; empty if there is none."""
    after = _LINKS.filter(subject=f"operation:{operation.pk}").values_list("after", flat=True)
    return str((after.first() or {}).get("operation", ""))


def predecessor(operation: Operation) -> str:
    """The id of the operation that this one repeats; empty if there is none."""
    entry = AuditEntry.objects.filter(action=REPEAT, subject=f"operation:{operation.pk}").first()
    return str(entry.before["operation"]) if entry and entry.before else ""


def obstacle(operation: Operation, *, successes: bool = False) -> str:
    """Why it cannot run again; empty if it can.

    :param successes: the operator has asked for operations that have succeeded
    """
    has_succeeded = operation.state == State.DONE
    if operation.state == State.DEAD:
        return "It is dead. Replay its dead letter instead."
    if operation.state not in STATES and not (successes and has_succeeded):
        return f"It is {operation.state}. Only a failed, cancelled or expired one can run again."
    # Once only, so that two operators or a double click do not repeat the work twice.
    if new := successor(operation):
        return f"It has been run again already, as {new}."
    if (operation.validated is None and not operation.payload) or _is_erased_call(operation):
        return ERASED
    if has_succeeded and operation.canvas and is_opaque(operation.payload):
        return "Its message is not JSON, so it cannot be parted from what has followed it."
    return obstacle_of_kind(operation.kind, has_succeeded=has_succeeded)


def obstacle_of_kind(name: str, *, has_succeeded: bool) -> str:
    """Why no such operation of this kind can run again; empty if it can."""
    try:
        kind = registry.get(name)
    except UnknownKind:
        return f"This version does not know the kind {name}."
    if has_succeeded and kind_names.is_built_in(name) and name not in _MAPS:
        return "It is one of Celery's own tasks, and could repeat a part of a canvas."
    return "A compensation cannot run by itself." if kind.compensates else ""


def _is_erased_call(operation: Operation) -> bool:
    return operation.kind.startswith(CELERY_PREFIX) and is_erased(operation.payload)


@transaction.atomic
def run_again(id: uuid.UUID, author: Author, reason: str, *, successes: bool = False) -> uuid.UUID:
    """Enqueue the new operation, and return its id. It counts towards no quota of its owner.

    :param successes: as for :func:`obstacle`
    :raises NotPossible: the text says why
    """
    id = task_ids.resolved(id)
    old = Operation.objects.select_for_update(no_key=True).filter(pk=id).first()
    if old is None:
        raise NotPossible("It has been pruned.")
    if why := obstacle(old, successes=successes):
        raise NotPossible(why, REPEATED if successor(old) else why)
    try:
        submission = _submission(old)
        new: uuid.UUID = submission.accept(lambda: None).operation["id"]
    except NotAccepting as error:
        raise NotPossible(str(error)) from error
    except (BadPayload, NotReady, TypeError, drf.ValidationError) as error:
        # The error may quote an argument, which this operator may not be allowed to see.
        raise NotPossible(
            "Its arguments no longer fit the code, or name a row that has been deleted."
        ) from error
    if new != submission.id:
        # The rollback matters: with `debounce`, the old arguments have replaced newer ones.
        why = "has the same unique value, and is still waiting."
        raise NotPossible(f"Operation {new} {why}", f"Another operation {why}")
    audit.record(author, RUN_AGAIN, f"operation:{id}", reason=reason, after={"operation": str(new)})
    audit.record(author, REPEAT, f"operation:{new}", reason=reason, before={"operation": str(id)})
    return new


def _submission(old: Operation) -> Submission:
    submission = repetition_of(old, json.dumps(old.captured) if old.captured else None)
    submission.precondition, submission.request_id = old.precondition, old.request_id
    submission.has_quota = submission.send = False
    if old.kind.startswith(CELERY_PREFIX):
        submission.id = task_ids.new_operation_id()
        submission.deployment, submission.queue = old.deployment, old.queue
        # What follows a call has run if the call has succeeded, and otherwise has yet to.
        payload = on_its_own(old.payload) if old.state == State.DONE else old.payload
        call = as_new_task(payload, task_ids.task_id_of(submission.id))
        if submission.kind.edited:  # the task may have gained an option such as ``resource``
            call = submission.kind.edited(call)
        submission.input = Input(call, json.dumps(call), "", call)
        if call["celery"].keys() & {"callbacks", "errbacks", "chain"}:
            submission.variant = str(submission.id)  # joining another call would lose them
    return submission
