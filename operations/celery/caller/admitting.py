"""What ``delay_on_commit()`` settles at the call, although it stores that only at the commit.

Its caller must learn of a refusal where it can catch it. A call on a resource also takes its place
in the order now, ahead of the transaction's later calls.
"""

from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from operations.celery.caller import database
from operations.celery.tasks import declaration
from operations.controls import quotas
from operations.states import acceptance
from operations.submission import owner_id
from sekali.names import name_of


@dataclass(frozen=True)
class Admission:
    """What the database says about a call that is not stored yet."""

    kind: str
    owner: Any
    #: An operator or load shedding refuses new calls of the kind.
    is_refusing: bool
    #: The reserved place in the order of acceptance, if the task has a resource.
    seq: int | None

    def quota(self) -> quotas.Quota | None:
        return None if self.owner is None else quotas.quota_of(self.owner, self.kind)

    def exceeds(self, quota: quotas.Quota, *, unstored: int) -> bool:
        """Whether the quota has no room for the call. This counts nothing.

        :param unstored: how many earlier calls of the transaction will count against the quota
        """
        left = quotas.Quota(*(limit and max(limit - unstored, 0) for limit in quota))
        if not database.transaction_takes_calls():
            return False
        with transaction.atomic():
            wait = quotas.take(self.owner, self.kind, left)
            transaction.set_rollback(True)
        return wait is not None


def ask(task: Any, options: dict[str, Any]) -> Admission | None:
    """Ask in the caller's transaction. Return None if everything is left to the commit."""
    queue = options.get("queue")
    try:
        kind = declaration.kind_of(task, name_of(queue))
        owner = owner_id(options.get("owner"))
    except (ImproperlyConfigured, ValueError):
        return None  # making the call raises this again
    if kind is None:
        return None
    sql = acceptance.ADMIT_IN_ORDER if kind.resource else acceptance.ADMIT
    row = database.read_if_permitted(sql, {"kind": kind.name, "owner": owner})
    return Admission(kind.name, owner, **row) if row else None
