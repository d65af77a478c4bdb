"""Running an ended operation again, as a new one with the same input and context.

The old operation keeps its ending and its idempotency key, because its client has seen them. The
link between the two is in the audit log, which has an entry for each.
"""

import json
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from django.db import InterfaceError, OperationalError, transaction
from django.db.models import CharField, Exists, OuterRef, Q, Value
from django.db.models.functions import Cast, Concat
from django.utils import timezone

from operations.choices import State
from operations.controls import audit, kind_names
from operations.controls.audit import Author
from operations.errors import BadPayload, NotAccepting, NotReady
from operations.kinds import UnknownKind, drf, registry
from operations.kinds.payload import Input
from operations.models import AuditEntry, Operation
from operations.schedules.stored import repetition_of
from operations.selection.interventions import NotPossible
from operations.states import plain_calls
from operations.submission import Submission
from sekali import celery_kinds, task_ids
from sekali.celery_kinds import CELERY_PREFIX
from sekali.stored_call import StoredCall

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
_MAPS = (celery_kinds.of_task("celery.map"), celery_kinds.of_task("celery.starmap"))


def has_entry(*actions: str) -> Exists:
    """The condition that the audit log has one of these actions for an operation."""
    return Exists(AuditEntry.objects.filter(action__in=actions, subject=_SUBJECT))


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
    return _obstacle(operation, successor(operation), successes)


def _obstacle(operation: Operation, successor: str | None, successes: bool) -> str:
    has_succeeded = operation.state == State.DONE
    if operation.state == State.DEAD:
        return "It is dead. Replay its dead letter instead."
    if operation.state not in STATES and not (successes and has_succeeded):
        return f"It is {operation.state}. Only a failed, cancelled or expired one can run again."
    # Once only, so that two operators or a double click do not repeat the work twice.
    if successor:
        return f"It has been run again already, as {successor}."
    if (operation.validated is None and not operation.payload) or _is_erased_call(operation):
        return ERASED
    if has_succeeded and operation.canvas and StoredCall(operation.payload).is_opaque:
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
    return celery_kinds.is_task(operation.kind) and StoredCall(operation.payload).is_erased


def run_again(id: uuid.UUID, author: Author, reason: str, *, successes: bool = False) -> uuid.UUID:
    """Enqueue the new operation, and return its id. It counts towards no quota of its owner.

    :param successes: as for :func:`obstacle`
    :raises NotPossible: the text says why
    """
    (outcome,) = run_all_again([task_ids.resolved(id)], author, reason, successes=successes)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


@transaction.atomic
def run_all_again(
    ids: Sequence[uuid.UUID], author: Author, reason: str, *, successes: bool
) -> list[uuid.UUID | Exception]:
    """:func:`run_again` for several. Return for each the new id, or the error that it has raised.

    :raises OperationalError: the database does not answer, or a row is locked
    """
    olds = Operation.objects.select_for_update(no_key=True).order_by("pk").in_bulk(ids)
    subjects = {f"operation:{id}": id for id in ids}
    links = _LINKS.filter(subject__in=subjects).values_list("subject", "after__operation")
    successors = {subjects[subject]: new for subject, new in links}
    outcomes: list[uuid.UUID | Exception] = []
    entries: list[dict[str, Any]] = []
    new_ids = _repeat_plain_calls(
        old
        for id in ids
        if (old := olds.get(id)) and not _obstacle(old, successors.get(id), successes)
    )
    for id in ids:
        try:
            new = new_ids.get(id) or _repeat(olds.get(id), successors.get(id), successes)
        except (OperationalError, InterfaceError):
            raise
        except Exception as error:  # noqa: BLE001  (one that always fails must not stop the others)
            outcomes.append(error)
            continue
        outcomes.append(new)
        entries += [
            {"action": RUN_AGAIN, "subject": f"operation:{id}", "after": {"operation": str(new)}},
            {"action": REPEAT, "subject": f"operation:{new}", "before": {"operation": str(id)}},
        ]
    audit.record_all(author, entries, reason=reason)
    return outcomes


def _repeat_plain_calls(olds: Iterable[Operation]) -> dict[uuid.UUID, uuid.UUID]:
    """Store the repeats that need no statement of their own, and return their ids by the old ones.

    :func:`_repeat` takes the others, and reports their errors.
    """
    plain = {}
    for old in olds:
        kind = registry.get(old.kind)
        if (
            kind.runs_on_celery_worker and not kind.template_names
        ):  # making its submission runs no query
            with suppress(Exception):
                new = _submission(old)
                if new.is_plain and not (new.run_after or new.expires):
                    plain[old.pk] = new
    if plain and plain_calls.accept([new.plain_row(None, None) for new in plain.values()]):
        return {id: new.id for id, new in plain.items()}
    return {}


@transaction.atomic
def _repeat(old: Operation | None, successor: str | None, successes: bool) -> uuid.UUID:
    if old is None:
        raise NotPossible("It has been pruned.")
    if why := _obstacle(old, successor, successes):
        raise NotPossible(why, REPEATED if successor else why)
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
    return new


def _submission(old: Operation) -> Submission:
    """The caller's start and deadline still hold while they lie ahead."""
    submission = repetition_of(old, json.dumps(old.captured) if old.captured else None)
    submission.precondition, submission.request_id = old.precondition, old.request_id
    submission.has_quota = submission.send = False
    now = timezone.now()
    # An operation that has started early, by "Run now", no longer waits for its time.
    if old.run_after and old.run_after > now and old.started_at is None:
        submission.run_after = old.run_after
    task = submission.kind.task
    # The option ``expires`` of a kind begins anew.
    is_callers = StoredCall(old.payload).expires if task else not submission.kind.expires
    if old.expires_at and old.expires_at > now and is_callers:
        submission.expires = old.expires_at
    if task:
        submission.id = task_ids.new_operation_id()
        submission.deployment, submission.queue = old.deployment, old.queue
        call = StoredCall(old.payload)
        # What follows a call has run if the call has succeeded, and otherwise has yet to.
        call = call.on_its_own() if old.state == State.DONE else call
        times = {"eta": submission.run_after, "expires": submission.expires}
        passed = [name for name, at in times.items() if at is None]
        # The cancel of its parent, which may have stopped it, must not stop the repeat too.
        without = [*passed, "parent_id"] if old.state == State.CANCELLED else passed
        call = call.as_new_task(task_ids.task_id_of(submission.id), without=without)
        # The task may have gained an option such as ``resource``.
        call = StoredCall(task.edited(call.payload))
        if task.renewal:
            renewed = call.with_request(call.request | task.renewal(call.payload, old.deployment))
            if renewed.queue != call.queue:
                submission.queue = renewed.queue
            call = renewed
        payload = submission.sent = call.payload
        submission.input = Input(payload, json.dumps(payload), "", payload)
        if call.has_links:
            submission.variant = str(submission.id)  # joining another call would lose them
    return submission
