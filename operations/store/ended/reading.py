"""Reads the state of a call, without changing anything."""

import uuid
from typing import Any, NamedTuple

from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.next_up import TENANT
from operations.store.database import execute, fetch_one
from operations.store.database.stale_reads import ON_WRITABLE_SERVER
from operations.store.shared_sql import CLAIM_IS_HELD, IS_OWNED, VISIBLE_COLUMNS, claim_parameters
from operations.store.waiting.delivery import wait_for_commit


class Viewer(NamedTuple):
    """Limits which of an owner's calls a request sees: the parameters of :data:`IS_VISIBLE`."""

    #: A call whose ``client`` begins with ``of_owner`` is visible only to that client.
    of_owner: str | None = None
    client: str = ""
    #: The viewer's tenant, or None for any scope.
    scope: str | None = None
    #: The JSON that a call whose ``client`` is NULL must have captured to be visible outside
    #: ``scope``, since its own scope may lack the tenant.
    context: str | None = None


UNLIMITED = Viewer()
#: The :class:`Viewer` may see the call ``o``. A scope includes those below it, such as "acme/eu".
IS_VISIBLE = f"""{IS_OWNED}
AND (starts_with(o.client, %(of_owner)s::text) IS NOT TRUE OR o.client = %(client)s::text)
AND (starts_with(o.scope || '/', %(scope)s::text || '/') IS NOT FALSE OR (
    o.client IS NULL AND COALESCE(o.captured, '{{}}') @> %(context)s::jsonb
    AND NOT EXISTS (SELECT FROM pg_namespace WHERE nspname::text = split_part(o.scope, '/', 1))
))"""

FIND = f"""
SELECT {VISIBLE_COLUMNS}, o.epoch FROM operations_operation AS o
WHERE o.id = %(id)s AND {IS_VISIBLE}
"""


def find(id: uuid.UUID, *, owner: int, viewer: Viewer = UNLIMITED) -> dict[str, Any] | None:
    """Return the columns that a call's owner may see, and ``epoch``, or None if no call matches."""
    return fetch_one(FIND, {"id": id, "owner": owner, **viewer._asdict()}, prepared=True)


NAMED = f"""
SELECT id, resource, seq, due_at, deployment, priority * -1 AS rank, {TENANT} AS tenant,
    state = 'pending' AND sent_at IS NOT NULL AS is_marked,
    state = 'pending' AND NOT parked AND due_at <= statement_timestamp() AS is_due
FROM operations_operation
WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s AND {ON_WRITABLE_SERVER}
"""


def named(id: uuid.UUID, kind: str) -> dict[str, Any] | None:
    """Return what a worker must know about the call that a message names, or None without one."""
    return fetch_one(NAMED, {"id": id, "kind": kind}, prepared=True)


def exists(id: uuid.UUID, kind: str) -> bool:
    """Return whether a call with this id and ``kind`` exists, in any state."""
    return named(id, kind) is not None


_HAS_ENDED = """
SELECT FROM operations_attempt
WHERE operation_id = %(id)s AND epoch = %(epoch)s AND worker = %(claimed_by)s
  AND outcome IN ('done', 'refused')
"""
_HAS_STORED_STEP = f"""
SELECT FROM operations_step
WHERE operation_id = (SELECT id FROM operations_operation WHERE {CLAIM_IS_HELD}) AND name = %(step)s
"""


def has_committed(claim: ClaimedRow, step: str = "") -> bool:
    """Return whether a COMMIT whose response was lost has taken effect.

    With ``step``, check that the step is stored. Otherwise check that the attempt has ended as done
    or refused.
    """
    parameters = {**claim_parameters(claim), "step": step}
    wait_for_commit(claim.id)
    return bool(execute(_HAS_STORED_STEP if step else _HAS_ENDED, parameters))


#: Reads the error of the call's first dead letter, since only that one triggers ``on_failure``.
_CAUSE = """
SELECT error_type, message FROM operations_deadletter
WHERE operation_id = %(id)s ORDER BY id LIMIT 1
"""


def first_cause(id: Any) -> dict[str, Any] | None:
    return fetch_one(_CAUSE, {"id": id})
