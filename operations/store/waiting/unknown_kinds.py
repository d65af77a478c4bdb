"""Handles calls whose operation no process knows: they wait for a deploy, and then become dead.

A worker notices such a call when it gets the message, and sets the call's ``deferred_since``. A
dispatcher sends no message for an unknown operation, and sets the operation's ``unknown_since``.
When either time is older than ``SEKALI_DEFER_LIMIT``, ``give_up`` makes the dead letters.

The calls of unknown Celery tasks are only reported, and wait indefinitely. Each of a project's
workers may import different tasks, and the worker that has this task may be switched off.
"""

import uuid

from operations.definitions import registry
from operations.errors import Wait
from operations.formats import celery_kinds
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.observability import logs
from operations.store.accepting import deployments
from operations.store.accepting.deployments import IS_OURS
from operations.store.database import fetch_all, fetch_one
from operations.store.database.index_order import fetch_in_index_order
from operations.store.ending import stored_wait
from operations.store.shared_sql import BACKLOG, BLOCKED_BY_DEAD, IS_READY
from operations.store.waiting import undeliverable
from operations.store.waiting.delivery import ONE_MORE_UNCLAIMED
from operations.store.waiting.undeliverable import GivenUp
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The most seconds between two of a dispatcher's searches for unknown tasks and operations.
INTERVAL = 30
REMEDY = (
    "Workers import only operations.py and tasks.py of each installed app. Import the module that "
    "declares the kind in one of these, and restart the workers. If it was renamed, add aliases=."
)
REMEDY_FOR_TASKS = (
    "Start a worker that imports the task. If it was renamed, keep app.tasks['old.name'] = task "
    "(in a receiver of on_after_finalize, if your project uses that signal). "
    "If it is gone for good, cancel its calls with 'manage.py sekali calls bulk-cancel'."
)
#: At most this many waiting calls are counted for each task or operation.
MOST_COUNTED = 1000

_IS_TASK = f"starts_with(kind, '{CELERY_PREFIX}')"
_TOO_LONG_AGO = "statement_timestamp() - %(limit)s * interval '1 second'"

#: Matches the call ``id`` if it was deferred for too long. If ``id`` is NULL, it matches the calls
#: of ``kind`` that have been due for too long.
_HAS_WAITED_TOO_LONG = f"""
o.id = %(id)s AND NOT {BLOCKED_BY_DEAD} AND o.deferred_since < {_TOO_LONG_AGO}
OR %(id)s IS NULL AND o.id = ANY(ARRAY(
    SELECT id FROM {BACKLOG} AS o
    WHERE kind = %(kind)s AND not_before < {_TOO_LONG_AGO} AND {IS_OURS} LIMIT 5000
))
"""


def give_up(kind: str, id: uuid.UUID | None = None) -> GivenUp:
    """Make dead letters of calls that waited too long: the call ``id``, or those of ``kind``."""
    return undeliverable.give_up(
        f"NOT {_IS_TASK} AND ({_HAS_WAITED_TOO_LONG})",
        undeliverable.failure("UnknownKind", f"No worker knows the kind {kind!r}."),
        id=id,
        kind=kind,
        blockable_kinds=registry.blockable(),
        limit=conf.SEKALI_DEFER_LIMIT,
        **deployments.parameters(),
    )


#: Has a call sent again after a delay. For a Celery task, the delay grows by only a quarter each
#: time, since during a deploy most workers may still run the old code.
_POSTPONE = f"""
WITH deferred AS (
    UPDATE operations_operation
    SET sent_at = NULL,
        due_at = statement_timestamp() + interval '1 second' * GREATEST(
            %(delay)s, LEAST(%(delay)s * 1.25 ^ LEAST(COALESCE(unclaimed, 0), 100), 600)),
        unclaimed = CASE WHEN {_IS_TASK} THEN {ONE_MORE_UNCLAIMED} END,
        deferrals = deferrals + 1,
        deferred_since = CASE WHEN NOT {_IS_TASK} THEN COALESCE(
            deferred_since + GREATEST(interval '0', statement_timestamp() - sent_at),
            statement_timestamp()) END,
        deferred_for = {stored_wait.new_value("epoch", "epoch")},
        deferred_why = 'A worker on its queue does not know its kind.'
    WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
      AND state IS NOT DISTINCT FROM 'pending'
    RETURNING deferred_since < {_TOO_LONG_AGO} AS too_long
)
SELECT (SELECT too_long FROM deferred) AS too_long
FROM operations_operation WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
"""


def postpone(id: uuid.UUID, kind: str) -> bool | None:
    """Delay a pending call briefly, since its next message may reach a worker with newer code.

    :returns: whether the call has waited too long; or None if no call has this id and ``kind``
    """
    times = {"delay": conf.SEKALI_PARK_DELAY, "limit": conf.SEKALI_DEFER_LIMIT}
    row = fetch_one(_POSTPONE, {"id": id, "kind": kind, **times, **Wait("not_on_worker")._asdict()})
    return None if row is None else bool(row["too_long"])


def defer(id: uuid.UUID, kind: str) -> GivenUp | None:
    """Postpone a call whose message no worker could use, or make it dead if it has waited too long.

    :returns: None if no call has this id and ``kind``
    """
    if (too_long := postpone(id, kind)) is None:
        return None
    return give_up(kind, id) if too_long else GivenUp(0, [])


def _kinds_where(condition: str) -> str:
    """Return a subquery for each ``kind`` that has ready calls which meet ``condition``.

    The subquery reads one index entry for each ``kind``, so a long backlog costs no time.
    """
    rows = f"FROM operations_operation WHERE {IS_READY} AND {condition}"
    return f"""(
        WITH RECURSIVE found (kind, deployment) AS (
            (SELECT kind, deployment {rows} ORDER BY kind LIMIT 1)
            UNION ALL
            SELECT next.* FROM found, LATERAL (
                SELECT kind, deployment {rows} AND kind > found.kind ORDER BY kind LIMIT 1
            ) AS next
        )
        SELECT kind FROM found WHERE {IS_OURS}
    )"""


#: Lists the tasks and operations that have waiting calls. A Celery call that is already sent needs
#: no dispatcher, so it does not count.
_WAITING_KINDS = f"""
SELECT kind FROM {_kinds_where("sent_at IS NULL")} AS unsent
UNION ALL SELECT kind FROM {_kinds_where("sent_at IS NOT NULL")} AS sent WHERE NOT {_IS_TASK}
"""


def _waiting_kinds() -> list[str]:
    rows = fetch_in_index_order(_WAITING_KINDS, deployments.parameters())
    return list({row["kind"] for row in rows})


#: Sets ``unknown_since`` for each waiting ``kind`` that this dispatcher doesn't know, unless it is
#: set already, and clears it for each ``kind`` that the dispatcher knows.
_MARK = f"""
WITH known AS (
    UPDATE operations_kindcontrol SET unknown_since = NULL
    WHERE unknown_since IS NOT NULL AND kind = ANY(%(known)s::text[])
)
INSERT INTO operations_kindcontrol AS control (kind, accepting, paused, unknown_since)
SELECT kind, true, false, statement_timestamp() FROM unnest(%(waiting)s::text[]) AS kind
WHERE kind <> ALL(%(known)s::text[]) ORDER BY kind
ON CONFLICT (kind) DO UPDATE
SET unknown_since = COALESCE(control.unknown_since, excluded.unknown_since)
RETURNING kind, NOT {_IS_TASK} AND unknown_since < {_TOO_LONG_AGO} AS too_long
"""


def expire() -> int:
    """Make dead letters of the calls whose operation has been unknown too long. Return how many.

    Every dispatcher must call this several times within ``SEKALI_DEFER_LIMIT``, because it also
    records which operations the dispatcher knows.
    """
    known = [kind.name for kind in registry.kinds()]
    parameters = {"known": known, "limit": conf.SEKALI_DEFER_LIMIT, **deployments.parameters()}
    rows = fetch_all(_MARK, parameters | {"waiting": _waiting_kinds()}, indexed=True)
    return sum(give_up(row["kind"]).dead for row in rows if row["too_long"])


_UNKNOWN = "SELECT kind FROM operations_kindcontrol WHERE unknown_since IS NOT NULL"
_WAITING = f"""
SELECT kind, count(*) AS number FROM unnest(%(kinds)s::text[]) AS name, LATERAL (
    SELECT kind FROM {BACKLOG} AS o
    WHERE kind = name AND (sent_at IS NULL OR NOT starts_with(name, '{CELERY_PREFIX}'))
      AND {IS_OURS} LIMIT {MOST_COUNTED}
) AS o
GROUP BY kind ORDER BY kind
"""


def waiting() -> dict[str, int]:
    """Return how many calls wait for each unknown task or operation, up to ``MOST_COUNTED``.

    "Unknown" is what dispatchers have recorded. This process may itself know some of them.
    """
    kinds = [row["kind"] for row in fetch_all(_UNKNOWN, {})]
    parameters = {"kinds": kinds, **deployments.parameters()}
    rows = fetch_all(_WAITING, parameters, indexed=True) if kinds else []
    return {row["kind"]: row["number"] for row in rows}


def remedy(kind: str) -> str:
    return REMEDY_FOR_TASKS if celery_kinds.is_task(kind) else REMEDY


def report_and_expire() -> None:
    """Log the unknown tasks and operations, and make dead letters of calls that waited too long."""
    expire()
    for kind, number in waiting().items():
        log.warning("kind_unknown", extra={"kind": kind, "waiting": number, "remedy": remedy(kind)})
