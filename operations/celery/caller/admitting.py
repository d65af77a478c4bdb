"""Checks at ``delay_on_commit()`` whether the call, which is stored at the commit, is accepted.

The result is an *admission*. The check comes this early so that the caller gets a rejection where
it can catch the error. A call with a ``resource`` also reserves its place in the order now, ahead
of the transaction's later calls.
"""

import time
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from operations.calling.submission import owner_id
from operations.celery.caller import database, many_calls
from operations.celery.tasks import declaration
from operations.store.accepting import acceptance
from operations.store.controls import quotas

#: For this many seconds, a loop of ``delay_on_commit()`` reuses the last check of whether the task
#: accepts calls. The loop may therefore notice an operator's stop that much later.
VALID_FOR = 0.25


@dataclass(frozen=True)
class Admission:
    """The result of checking in advance whether a ``delay_on_commit()`` call is accepted."""

    kind: str
    owner: Any
    #: Whether an operator or load shedding rejects new calls of the task.
    is_refusing: bool
    #: The sequence number reserved for the call, if the task has a resource. It puts the call ahead
    #: of later calls for that resource.
    seq: int | None

    def quota(self) -> quotas.Quota | None:
        return None if self.owner is None else quotas.quota_of(self.owner, self.kind)

    def exceeds(self, quota: quotas.Quota, *, unstored: int) -> bool:
        """Return whether the call would exceed the quota, without using up any of the quota.

        :param unstored: how many earlier calls of the transaction will count against the quota
        """
        left = quotas.Quota(*(limit and max(limit - unstored, 0) for limit in quota))
        if not database.transaction_takes_calls():
            return False
        with transaction.atomic():
            wait = quotas.take(self.owner, self.kind, left)
            transaction.set_rollback(True)
        return wait is not None


def ask(task: Any, options: dict[str, Any], memory: many_calls.Memory) -> Admission | None:
    """Return the admission for a call of the task, from a query in the caller's transaction.

    A loop reuses a recent admission. Return None if the check cannot be made now, which leaves the
    decision to the commit.
    """
    try:
        kind = declaration.kind_of(task)
        owner = owner_id(options.get("owner"))
    except ImproperlyConfigured, ValueError:
        return None  # the same error is raised later, when the call is made
    now = time.monotonic()
    memory.questions += 1
    known: tuple[Admission | None, float] = memory.admissions.get((kind.name, owner), (None, 0))
    earlier, valid_until = known
    if now < valid_until and memory.questions > many_calls.FEW:
        return earlier
    sql = acceptance.ADMIT_IN_ORDER if kind.resource else acceptance.ADMIT
    row = database.read_if_permitted(sql, {"kind": kind.name, "owner": owner})
    admission = Admission(kind.name, owner, **row) if row else None
    can_be_reused = admission and not (admission.is_refusing or kind.resource)
    memory.admissions[kind.name, owner] = admission, now + VALID_FOR if can_be_reused else 0
    return admission
