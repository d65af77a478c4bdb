"""The statements with which the dispatcher gets due calls to workers.

Workers pull most calls of operations from the table, so those need no message of their own.
``sent_at`` marks a pending call that has its own message, such as a Celery call. Workers don't pull
such a call. At its ``due_at``, the message may have been lost.
"""

import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial

from operations.definitions import Kind, registry
from operations.store.accepting import deployments
from operations.store.accepting.deployments import IS_OURS
from operations.store.claiming import claims, next_up, rates
from operations.store.claiming.next_up import IS_WANTED, TENANT, SearchResult
from operations.store.database import Row, array, execute, fetch_all, finds, search
from operations.store.shared_sql import (
    DEPLOYMENT,
    HAS_NO_MESSAGE,
    IS_DUE,
    IS_READY,
    RUN_NOW_MARK,
    SET_ASIDE_AS,
)
from operations.store.waiting import trial_order
from operations.store.waiting.messages import Envelope, messages
from sekali.conf import conf

#: The most calls that the dispatcher handles in one step.
BATCH = 2000


def _due_kinds(set_aside_as: str) -> tuple[str, str]:
    """Return SQL for the unsent, due calls whose ``SET_ASIDE_AS`` has this value.

    The first string is a subquery that lists each ``kind`` with such calls, and must get the alias
    ``due``. It jumps through ``operations_without_message``, and reads one entry for each ``kind``.
    The second string is the condition for the calls of one row of ``due``.
    """
    is_wanted = f"{HAS_NO_MESSAGE} AND {SET_ASIDE_AS} = '{set_aside_as}' AND {DEPLOYMENT} = whose"
    kinds = f"""(
        WITH RECURSIVE first (whose, name, since) AS (
            SELECT whose, ''::text, NULL::timestamptz
            FROM unnest(array_append(%(deployments)s::text[], '')) AS whose
            UNION ALL
            SELECT whose, next.* FROM first, LATERAL (
                SELECT kind::text, due_at FROM operations_operation
                WHERE {is_wanted} AND kind > name ORDER BY kind, due_at LIMIT 1
            ) AS next
        )
        SELECT whose, name FROM first WHERE since <= statement_timestamp()
    )"""
    return kinds, f"{is_wanted} AND kind = due.name AND due_at <= statement_timestamp()"


_DUE_SLEEPERS, _IS_DUE_SLEEPER_OF = _due_kinds("asleep")
DUE_TASKS, IS_DUE_CALL_OF = _due_kinds("")

_OLDEST_SLEEPERS = f"""
SELECT id FROM operations_operation
WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp() AND {IS_OURS}
ORDER BY due_at"""
WAKE_SLEEPERS = f"""
UPDATE operations_operation SET asleep = false WHERE id = ANY(ARRAY(
    {_OLDEST_SLEEPERS} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING kind, due_at
"""
#: Wakes due calls of the tasks and operations that ``WAKE_SLEEPERS`` has not reached, dividing
#: ``limit`` equally among them.
_WAKE_OTHER_KINDS = f"""
WITH due AS MATERIALIZED (
    SELECT * FROM {_DUE_SLEEPERS} AS due WHERE name <> ALL(%(served)s::text[])
)
UPDATE operations_operation SET asleep = false WHERE id = ANY(ARRAY(
    SELECT id FROM due, LATERAL (
        SELECT id FROM operations_operation WHERE {_IS_DUE_SLEEPER_OF} ORDER BY due_at
        LIMIT (SELECT ceil(%(limit)s::float8 / count(*)) FROM due) FOR NO KEY UPDATE SKIP LOCKED
    ) AS oldest
))
RETURNING kind, due_at
"""


def end_delays(limit: int) -> list[Row]:
    """Add scheduled and suspended calls whose time has come to the backlog.

    :param limit: how many of the oldest calls to add. As many again are taken from the tasks and
        operations that are not among those, so that a burst of one task delays no other
    :returns: the ``kind`` and ``due_at`` of each call
    """
    parameters = {"limit": limit, **deployments.parameters()}
    if not finds(f"{_OLDEST_SLEEPERS} LIMIT 1", parameters):
        return []
    rows = fetch_all(WAKE_SLEEPERS, parameters, indexed=True)
    if rows and len(rows) == limit:
        served = array({row["kind"] for row in rows})
        rows += fetch_all(_WAKE_OTHER_KINDS, {**parameters, "served": served}, indexed=True)
    return rows


def due_tasks() -> set[str]:
    """Return the ``kind`` of each Celery task that has calls to publish now.

    Retries that are due later don't slow the query down.
    """
    rows = search(f"SELECT name FROM {DUE_TASKS} AS due", deployments.parameters())
    return {row["name"] for row in rows}


RUN_NOW = f"""
UPDATE operations_operation
SET not_before = statement_timestamp(), due_at = statement_timestamp(), sent_at = NULL,
    run_after = CASE WHEN unique_key IS NOT NULL AND run_after IS NOT NULL
        THEN statement_timestamp() + {RUN_NOW_MARK}
        WHEN run_after > statement_timestamp() THEN statement_timestamp() ELSE run_after END,
    asleep = false, version = version + 1
WHERE id = ANY(%(ids)s::uuid[]) AND state IS NOT DISTINCT FROM 'pending'
  AND not_before > statement_timestamp() AND waiting IS NULL
RETURNING id
"""


def run_now(ids: Iterable[uuid.UUID]) -> list[uuid.UUID]:
    """End the delay of calls that are scheduled or wait for a retry, and return their ids."""
    return [row["id"] for row in fetch_all(RUN_NOW, {"ids": list(ids)})]


#: Marks the chosen calls as sent, if they are still due. A call may have had an attempt since it
#: was chosen, and now wait for a retry. ``IS TRUE`` keeps the planner on the primary key.
_MARK_SENT = f"""
UPDATE operations_operation
SET sent_at = statement_timestamp(), parked = false,
    due_at = statement_timestamp() + %(lost_after)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation AS o
    WHERE id = ANY(%(ids)s::uuid[]) AND ({IS_DUE}) IS TRUE AND {IS_OURS}
    ORDER BY array_position(%(ids)s::uuid[], id) LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id, kind, sent_at
"""


def enqueue_due(
    kinds: Sequence[str],
    limit: int,
    *,
    paused_queues: Sequence[str] = (),
    choice: Callable[..., next_up.SearchResult] | None = None,
) -> list[Envelope]:
    """Mark up to ``limit`` calls that can start as sent, and return their messages in order.

    Calls for ``paused_queues`` are left out, and ``choice`` replaces ``next_up.choose()``.
    """
    marked: list[Envelope] = []
    for name in kinds:
        kind = registry.get(name)
        room, stuck = _most_messages(kind, limit)
        closed = [*paused_queues, *stuck]
        choose = partial(_ours_first, partial(choice or next_up.choose, paused_queues=closed))
        most = min(limit, len(marked) + room)
        wanted = most - len(marked)
        while len(marked) < most and (rows := choose(kind, wanted)):
            tenants = {row["id"]: row["tenant"] for row in rows}
            age = conf.SEKALI_LOST_MESSAGE_AGE
            parameters = {"ids": list(tenants), "limit": most - len(marked), "lost_after": age}
            parameters |= deployments.parameters()
            sent = {row["id"]: row for row in fetch_all(_MARK_SENT, parameters, indexed=True)}
            marked += messages(sent[id] for id in tenants if id in sent)
            if kind.unique and len(sent) < len(tenants):
                claims.note_locked([id for id in tenants if id not in sent])
            if sent:
                next_up.served[name] = tenants[marked[-1].id]
            if len(rows) < wanted or wanted >= next_up.PAGE:
                break
            wanted *= 4  # search further, past calls that the project's transactions have locked
    return marked


def _ours_first(choose: Callable[..., next_up.SearchResult], kind: Kind, size: int) -> list[Row]:
    """Choose this deployment's calls, or else any operations, which ``sekali_worker`` may run."""
    rows = choose(kind, size, deployments=deployments.served()).rows
    return rows if rows or kind.task else choose(kind, size, deployments=None).rows


def enqueue_trial(
    kind: str, newest_first: bool, paused_queues: Sequence[str] = ()
) -> list[Envelope]:
    """Like :func:`enqueue_due`, for the one call that is to make a circuit breaker's trial."""
    choice = partial(_choose_trial_calls, newest_first=newest_first)
    return enqueue_due([kind], 1, paused_queues=paused_queues, choice=choice)


#: The call has gone unclaimed for 15 seconds since it was sent, so its queue may have no worker.
IS_UNTAKEN = "(sent_at < statement_timestamp() - interval '15 s')"
_MOST_MESSAGES = f"""
WITH control AS (SELECT * FROM operations_kindcontrol WHERE kind = %(kind)s), sent AS (
    SELECT queue, count(*) AS number, count(queue) FILTER (
        WHERE {IS_UNTAKEN} AND (SELECT resumed_at FROM control) IS NOT NULL
    ) AS untaken
    FROM operations_operation
    WHERE kind = %(kind)s AND {IS_READY} AND sent_at IS NOT NULL AND {IS_OURS} GROUP BY queue
)
SELECT most - (SELECT COALESCE(sum(number - untaken), 0) FROM sent) AS most,
    ARRAY(SELECT queue::text FROM sent WHERE untaken >= most) AS stuck
FROM LEAST(%(starts)s::int, (SELECT LEAST(ceil(rate)::int, max_running) FROM control)) AS most
WHERE most IS NOT NULL
"""


def _most_messages(kind: Kind, otherwise: int) -> tuple[int, list[str]]:
    """Return how many more messages the limits of ``kind`` allow, and the queues that get none.

    Workers would only reject messages beyond a limit, which would then be sent again. After a
    pause, untaken messages count only against their own queue. Otherwise a queue without workers
    would keep the rest of the backlog from ever starting.

    :param otherwise: the number to return if there are no limits
    """
    starts = kind.parsed_rate.starts if kind.parsed_rate and not kind.rate_key else None
    parameters = {"kind": kind.name, "starts": starts, **deployments.parameters()}
    rows = fetch_all(_MOST_MESSAGES, parameters, indexed=True)
    return (int(rows[0]["most"]), rows[0]["stuck"]) if rows else (otherwise, [])


_OVERDUE = f"""
SELECT id FROM operations_operation
WHERE kind = ANY(%(kinds)s::text[]) AND {IS_READY} AND sent_at IS NOT NULL
  AND due_at <= statement_timestamp()"""
#: Marks overdue calls as unsent. ``due_at`` goes back to the time of sending, because the call has
#: waited for a worker since then.
UNMARK = f"""
UPDATE operations_operation SET sent_at = NULL, due_at = sent_at
WHERE id = ANY(ARRAY({_OVERDUE} FOR NO KEY UPDATE SKIP LOCKED))
"""


def unmark_overdue(kinds: Sequence[str]) -> int:
    """Let workers pull the calls whose own message has not come in time, and return how many."""
    if not (kinds and finds(_OVERDUE, {"kinds": kinds})):
        return 0
    return execute(UNMARK, {"kinds": kinds}, indexed=True)


REQUEUE = """
WITH held AS (
    SELECT id FROM operations_operation
    WHERE state = 'pending' AND kind = %(kind)s
      AND (sent_at IS NOT NULL OR deferred_since IS NOT NULL OR parked)
    LIMIT %(limit)s FOR NO KEY UPDATE
)
UPDATE operations_operation AS o
SET sent_at = NULL, parked = false, deferred_since = NULL,
    due_at = GREATEST(o.not_before, statement_timestamp())
FROM held WHERE o.id = held.id
"""


def requeue(kind: str, limit: int) -> int:
    """Make sent, parked and deferred calls due again, after their pause or limits have changed.

    Their deferred time is reset. Otherwise a call that was deferred before a long pause would
    become a dead letter as soon as it is deferred again.

    :param limit: the most calls to change
    :returns: how many calls were changed
    """
    return execute(REQUEUE, {"kind": kind, "limit": limit})


#: How many calls are read from each end of a backlog, in the search for a trial.
WINDOW = 500
#: For how many of those calls the resources and rates are checked.
CHECKED = 50

#: Selects both ends of the backlog. The index has a ``part`` for each priority and tenant, so the
#: window is divided among those.
_ENDS = f"""
WITH RECURSIVE due AS NOT MATERIALIZED (
    SELECT id, resource, seq, started_at, priority * -1 AS rank, {TENANT} AS tenant
    FROM operations_operation AS o
    WHERE kind = %(kind)s AND NOT parked AND {IS_DUE} AND {IS_WANTED}
), walk AS (
    (SELECT rank, tenant FROM due ORDER BY rank, tenant LIMIT 1)
    UNION ALL
    SELECT next.* FROM walk, LATERAL (
        SELECT rank, tenant FROM due WHERE (rank, tenant) > (walk.rank, walk.tenant)
        ORDER BY rank, tenant LIMIT 1
    ) AS next
), part AS MATERIALIZED (
    SELECT * FROM walk LIMIT {WINDOW}
)
SELECT ends.* FROM part, LATERAL (
    (SELECT * FROM due WHERE rank = part.rank AND tenant = part.tenant
     ORDER BY seq LIMIT (SELECT {WINDOW} / count(*) FROM part))
    UNION
    (SELECT * FROM due WHERE rank = part.rank AND tenant = part.tenant
     ORDER BY seq DESC LIMIT (SELECT {WINDOW} / count(*) FROM part))
) AS ends
"""
_BY_ID = f"""
SELECT id, seq, started_at, {TENANT} AS tenant FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[])
"""


def _choose_trial_calls(
    kind: Kind,
    size: int,
    *,
    newest_first: bool,
    deployments: Collection[str] | None,
    paused_queues: Collection[str],
) -> SearchResult:
    """Like ``next_up.choose()``, but for the trial requests of a circuit breaker.

    A trial overtakes older calls and higher priorities, but obeys pauses, rates and a resource's
    order.
    """
    if rates.held([kind]):
        return SearchResult([], True)
    if kind.task:
        paused_queues = [*paused_queues, *rates.paused_queues()]
    parameters = next_up.wanted_parameters(kind, (), None, deployments, paused_queues)
    ends = trial_order.ordered(fetch_all(_ENDS, parameters, indexed=True), newest_first)
    # Read the calls again, since a resource puts its first call in the place of a later one.
    ready, _ = next_up.startable(ends[:CHECKED], kind)
    rows = fetch_all(_BY_ID, {"ids": list(ready)}, indexed=True)
    return SearchResult(trial_order.ordered(rows, newest_first)[:size], False)
