"""Running a failed or cancelled operation again, as a new one with the same input and context.

The old operation keeps its ending and its idempotency key, because its client has seen them. The
link between the two is in the audit log, which has an entry for each.
"""

import json
import uuid

from django.db import transaction
from django.db.models import CharField, Exists, OuterRef, Q, Value
from django.db.models.functions import Cast, Concat

from operations.choices import State
from operations.controls import audit
from operations.controls.audit import Author
from operations.dead_letters.interventions import NotPossible
from operations.errors import BadPayload, NotAccepting, NotReady
from operations.kinds import UnknownKind, drf, registry
from operations.kinds.payload import Input
from operations.models import AuditEntry, Operation
from operations.schedules.stored import repetition_of
from operations.submission import Submission
from sekali import task_ids
from sekali.celery_kinds import CELERY_PREFIX, as_new_task, is_erased

#: An operation that has expired is ``cancelled``.
STATES = (State.FAILED, State.CANCELLED)
#: The actions in the audit log, about the old operation and about the new one.
RUN_AGAIN, REPEAT = "operation.run_again", "operation.repeat"

_LINKS = AuditEntry.objects.filter(action=RUN_AGAIN, after__isnull=False)
_SUBJECT = Concat(Value("operation:"), Cast(OuterRef("pk"), CharField()))
#: The operations for which it is worth asking :func:`obstacle`.
CANDIDATES = Q(~Exists(_LINKS.filter(subject=_SUBJECT)), state__in=STATES)


def successor(operation: Operation) -> str:
    """The id of the operation that has run this one again; empty if there is none."""
    after = _LINKS.filter(subject=f"operation:{operation.pk}").values_list("after", flat=True)
    return str((after.first() or {}).get("operation", ""))


def predecessor(operation: Operation) -> str:
    """The id of the operation that this one repeats; empty if there is none."""
    entry = AuditEntry.objects.filter(action=REPEAT, subject=f"operation:{operation.pk}").first()
    return str(entry.before["operation"]) if entry and entry.before else ""


def obstacle(operation: Operation) -> str:
    """Why it cannot run again; empty if it can."""
    if operation.state == State.DEAD:
        return "It is dead. Replay its dead letter instead."
    if operation.state not in STATES:
        return f"It is {operation.state}. Only a failed, cancelled or expired one can run again."
    # Once only, so that two operators or a double click do not repeat the work twice.
    if new := successor(operation):
        return f"It has been run again already, as {new}."
    if (operation.validated is None and not operation.payload) or _is_erased_call(operation):
        return "Its arguments are no longer stored."
    try:
        kind = registry.get(operation.kind)
    except UnknownKind:
        return f"This version does not know the kind {operation.kind}."
    return "A compensation cannot run by itself." if kind.compensates else ""


def _is_erased_call(operation: Operation) -> bool:
    return operation.kind.startswith(CELERY_PREFIX) and is_erased(operation.payload)


@transaction.atomic
def run_again(id: uuid.UUID, author: Author, reason: str) -> uuid.UUID:
    """Enqueue the new operation, and return its id. It counts towards no quota of its owner.

    :raises NotPossible: the text says why
    """
    id = task_ids.resolved(id)
    old = Operation.objects.select_for_update(no_key=True).filter(pk=id).first()
    if old is None:
        raise NotPossible("It has been pruned.")
    if why := obstacle(old):
        raise NotPossible(why)
    try:
        submission = _submission(old)
        new: uuid.UUID = submission.accept(lambda: None).operation["id"]
    except NotAccepting as error:
        raise NotPossible(str(error)) from error
    except (BadPayload, NotReady, drf.ValidationError) as error:
        # The error may quote an argument, which this operator may not be allowed to see.
        raise NotPossible(
            "Its arguments no longer fit the code, or name a row that has been deleted."
        ) from error
    if new != submission.id:
        # The rollback matters: with `debounce`, the old arguments have replaced newer ones.
        raise NotPossible(f"Operation {new} has the same unique value, and is still waiting.")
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
        call = as_new_task(old.payload, task_ids.task_id_of(submission.id))
        submission.input = Input(call, json.dumps(call), "", call)
        if call["celery"].keys() & {"callbacks", "errbacks", "chain"}:
            submission.variant = str(submission.id)  # joining another call would lose them
    return submission
