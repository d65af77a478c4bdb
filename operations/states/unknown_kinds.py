"""Operations of a kind that no process knows: they wait for a deploy, and then they are dead.

Two kinds of process can notice. A worker learns it from a message, and starts the clock of that
operation. A dispatcher sends no message for a kind that it does not know, and starts the clock of
the kind. When either clock passes ``SEKALI_DEFER_LIMIT``, ``give_up`` makes the dead letters.
The calls of another deployment are not for this one to know.
"""

import uuid

from operations.database import fetch_all, fetch_one
from operations.kinds import registry
from operations.observability import logs
from operations.states import deployments, undeliverable
from operations.states.deployments import IS_OURS
from operations.states.ending_types import Failure
from operations.states.shared_sql import (
    BACKLOG,
    BLOCKED_BY_DEAD,
)
from operations.states.undeliverable import GivenUp
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Seconds between two looks of a dispatcher, at most.
INTERVAL = 30
REMEDY = (
    "Workers import only operations.py and tasks.py of each installed app. Import the module that "
    "declares the kind in one of these, and restart the workers. If it was renamed, add aliases=."
)

_TOO_LONG_AGO = "statement_timestamp() - %(limit)s * interval '1 second'"

#: One operation that was deferred for too long, or without an ``id``, the backlog of a kind.
_HAS_WAITED_TOO_LONG = f"""
o.id = %(id)s AND NOT {BLOCKED_BY_DEAD} AND o.deferred_since < {_TOO_LONG_AGO}
OR %(id)s IS NULL AND o.id = ANY(ARRAY(
    SELECT id FROM {BACKLOG} AS o
    WHERE kind = %(kind)s AND not_before < {_TOO_LONG_AGO} AND {IS_OURS} LIMIT 5000
))
"""


def give_up(kind: str, id: uuid.UUID | None = None, failure: Failure | None = None) -> GivenUp:
    """Make dead letters of what has waited too long: one operation, or the backlog of the kind."""
    return undeliverable.give_up(
        _HAS_WAITED_TOO_LONG,
        failure or undeliverable.failure("UnknownKind", f"No worker knows the kind {kind!r}."),
        id=id,
        kind=kind,
        blockable_kinds=registry.blockable(),
        limit=conf.SEKALI_DEFER_LIMIT,
        **deployments.parameters(),
    )


_POSTPONE = f"""
WITH deferred AS (
    UPDATE operations_operation
    SET sent_at = NULL,
        due_at = statement_timestamp() + %(delay)s * interval '1 second',
        deferrals = deferrals + 1,
        deferred_since = COALESCE(
            deferred_since + GREATEST(interval '0', statement_timestamp() - sent_at),
            statement_timestamp()),
        deferred_why = 'A worker on its queue does not know its kind.'
    WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
      AND state IS NOT DISTINCT FROM 'pending'
    RETURNING deferred_since < {_TOO_LONG_AGO} AS too_long
)
SELECT (SELECT too_long FROM deferred) AS too_long
FROM operations_operation WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
"""


def postpone(id: uuid.UUID, kind: str) -> bool | None:
    """Let a pending operation wait a moment. Its next message may reach another version.

    :returns: whether it has waited too long; or None if there is no operation of this id and kind
    """
    times = {"delay": conf.SEKALI_PARK_DELAY, "limit": conf.SEKALI_DEFER_LIMIT}
    row = fetch_one(_POSTPONE, {"id": id, "kind": kind, **times})
    return None if row is None else bool(row["too_long"])


def defer(id: uuid.UUID, kind: str, failure: Failure | None = None) -> GivenUp | None:
    """For a message that no worker could use: postpone its operation, or give it up.

    :param failure: the reason in its dead letter, if that is not the unknown kind
    :returns: None if there is no operation of this id and kind
    """
    if (too_long := postpone(id, kind)) is None:
        return None
    return give_up(kind, id, failure) if too_long else GivenUp(0, [])


#: A dispatcher that does not know a kind starts its clock, and any that knows it stops the clock.
_MARK = f"""
WITH known AS (
    UPDATE operations_kindcontrol SET unknown_since = NULL
    WHERE unknown_since IS NOT NULL AND kind = ANY(%(known)s::text[])
)
INSERT INTO operations_kindcontrol AS control (kind, accepting, paused, unknown_since)
SELECT DISTINCT kind, true, false, statement_timestamp() FROM {BACKLOG} AS o
WHERE kind <> ALL(%(known)s::text[]) AND {IS_OURS} ORDER BY kind
ON CONFLICT (kind) DO UPDATE
SET unknown_since = COALESCE(control.unknown_since, excluded.unknown_since)
RETURNING kind, unknown_since < {_TOO_LONG_AGO} AS too_long
"""


def expire() -> int:
    """Give up the operations whose kind no dispatcher has known for too long. Returns how many.

    Every dispatcher must call this several times within the defer limit.
    """
    known = [kind.name for kind in registry.kinds()]
    parameters = {"known": known, "limit": conf.SEKALI_DEFER_LIMIT, **deployments.parameters()}
    rows = fetch_all(_MARK, parameters, indexed=True)
    return sum(give_up(row["kind"]).dead for row in rows if row["too_long"])


_UNKNOWN = "SELECT kind FROM operations_kindcontrol WHERE unknown_since IS NOT NULL"
_WAITING = f"""
SELECT kind, count(*) AS number FROM {BACKLOG} AS o
WHERE kind = ANY(%(kinds)s::text[]) AND {IS_OURS} GROUP BY kind ORDER BY kind
"""


def waiting() -> dict[str, int]:
    """How many wait, by kind. This process may know more kinds, for example from its URLs."""
    kinds = [row["kind"] for row in fetch_all(_UNKNOWN, {})]
    parameters = {"kinds": kinds, **deployments.parameters()}
    rows = fetch_all(_WAITING, parameters, indexed=True) if kinds else []
    return {row["kind"]: row["number"] for row in rows}


def report_and_expire() -> None:
    """Say why they wait, and make dead letters of those that have waited too long."""
    expire()
    for kind, number in waiting().items():
        log.warning("kind_unknown", extra={"kind": kind, "waiting": number, "remedy": REMEDY})
