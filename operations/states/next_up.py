"""The rule that decides what starts next.

Among the operations that can start, the highest priority goes first. Then *lanes* take turns: a
lane is one owner and scope. Then the oldest goes first. An operation can start when its time has
come, it has not expired, its kind and its rates have room, and its resource admits it
(``ADMITTED``).

``CLAIM`` applies all conditions, and only the claim decides. The dispatcher (:func:`choose`) and
whatever frees a resource (:func:`wake`) use the same SQL to offer messages that will be claimed.

An operation that its resource does not admit is *parked*, and the dispatcher no longer sees it.
Whoever parks one or frees a resource commits first, and calls :func:`wake` afterwards. So at least
one of the two sees what both have done. :func:`sweep` covers a process that dies in between.
"""

import uuid
from collections.abc import Collection, Iterable
from functools import partial
from typing import Any

from django.db import transaction

from operations.database import Row, fetch_all, persistently
from operations.kinds import Kind, registry
from operations.states import bookmarks, rates
from operations.states.bookmarks import FIRST_SEQ, FIRST_SLOT, SLOTS
from operations.states.messages import Envelope, messages
from operations.states.rates import RATES
from operations.states.shared_sql import (
    BLOCKED_BY_DEAD,
    CLAIMED_COLUMNS,
    FILLS_WINDOW,
    IN_LINE,
    IS_DUE,
    IS_EXPIRED,
    KIND_IS_LIMITED,
    LINE_ORDER,
    limit_parameters,
    send_parameters,
)
from sekali.conf import conf

#: The most operations that one statement reads or parks.
PAGE = 2_000
#: The lines that one sweep looks at, each of one kind on one resource.
SWEEP = 200
#: Seconds for which an operation keeps its place on a resource while nobody comes to claim it. So a
#: kind that has no worker, or whose dependency is down, does not stop the others.
PLACE_KEPT = 10

#: The operations that may start now on the resource of ``o``: the first contenders, as many as fit.
#: Kinds with ``concurrency`` run beside each other; any other kind runs alone.
#:
#: ``line`` leaves out those that a dead operation blocks. A contender is due, and is present: it is
#: parked, was offered lately, or is one of those that the caller is ``asking`` about. A paused or
#: limited kind may wait for long, so it keeps no place. A fifo kind must be first in the line. An
#: operation that is to be cancelled does no more work, so no order holds it.
#:
#: Each ``ORDER BY`` keeps the planner on an index, also in a plan made while the table is empty.
#: ``COALESCE`` hides the conditions from it: if it expected no row to pass, it would sort the line.
ADMITTED = """
WITH line AS NOT MATERIALIZED (
    SELECT * FROM operations_operation
    WHERE resource = o.resource AND resource <> ''
      AND finished_at IS NULL AND state <> 'running' AND NOT asleep
      AND seq >= COALESCE(
          (SELECT first_seq FROM operations_resourcebookmark WHERE resource = o.resource), 0)
      AND COALESCE(kind <> ALL(%(blockable_kinds)s::text[]) OR cancel_requested OR (
          SELECT dead.seq FROM operations_operation AS dead
          WHERE dead.resource = o.resource AND dead.resource <> '' AND dead.state = 'dead'
          ORDER BY dead.seq LIMIT 1
      ) >= seq, true)
), contender AS NOT MATERIALIZED (
    SELECT id, priority, seq, COALESCE(
        (%(concurrencies)s::int[])[array_position(%(sharing_kinds)s::text[], kind::text)], 1
    ) AS concurrency
    FROM line
    WHERE COALESCE(
        not_before <= statement_timestamp()
        AND (parked OR id = ANY(%(asking)s::uuid[]) OR (
            COALESCE(sent_at, due_at) > statement_timestamp() - %(kept)s * interval '1 second'
            AND NOT ((kind = ANY(%(rated_kinds)s::text[])) IS TRUE OR kind = ANY(ARRAY(
                SELECT kind FROM operations_kindcontrol
                WHERE paused OR rate IS NOT NULL OR max_running IS NOT NULL
            )))
        ))
        AND (kind <> ALL(%(fifo_kinds)s::text[]) OR cancel_requested
            OR id = (SELECT id FROM line ORDER BY priority * -1, seq LIMIT 1)),
        false
    )
), head AS (
    SELECT * FROM contender ORDER BY priority * -1, seq LIMIT CASE WHEN %(can_share)s
        THEN (SELECT concurrency FROM contender ORDER BY priority * -1, seq LIMIT 1) ELSE 1 END
), running AS (
    SELECT count(*) AS taken, bool_and(kind = ANY(%(sharing_kinds)s::text[])) AS shares FROM (
        SELECT kind FROM operations_operation AS other
        WHERE other.resource = o.resource AND other.resource <> '' AND other.state = 'running'
          AND other.slot >= COALESCE(
              (SELECT first_slot FROM operations_resourcebookmark WHERE resource = o.resource), 0)
        ORDER BY other.slot
    ) AS holder
)
SELECT id FROM running, (
    SELECT *, row_number() OVER ahead AS place, min(concurrency) OVER ahead > 1 AS all_share
    FROM head WINDOW ahead AS (ORDER BY priority * -1, seq)
) AS placed
WHERE taken + place = 1 OR (taken + place <= concurrency AND all_share AND shares IS NOT FALSE)
"""


def rule_parameters(asking: Iterable[uuid.UUID] = ()) -> dict[str, Any]:
    """The parameters of ``ADMITTED``."""
    sharing = {kind.name: kind.concurrency for kind in registry.kinds() if kind.concurrency > 1}
    return {
        **limit_parameters(),
        "asking": list(asking),
        "kept": PLACE_KEPT,
        "blockable_kinds": registry.blockable(),
        "fifo_kinds": registry.fifo(),
        "can_share": bool(sharing),
        "sharing_kinds": list(sharing),
        "concurrencies": list(sharing.values()),
    }


#: The epoch is the fencing token: every later statement of the worker names it, and ``claimed_by``.
#:
#: The unique index on (resource, slot) of running rows settles simultaneous claims. A trigger
#: adds ``FIRST_SLOT`` to the slot.
#:
#: An operator's limits count only while the row of the control is ``locked``. ``operations_starts``
#: locks a rate's key until the commit, and counts what was committed before it got the lock. It
#: cannot above READ COMMITTED, and returns NULL there.
#:
#: Time in the queue is not deferred time, so ``deferred_since`` moves forward by it. The first
#: second does count, so that deferrals without a delay reach the limit too.
#:
#: ``set_config`` lasts for this transaction, which is this statement. Without ``durable`` the claim
#: does not wait for the disk, see ``claims.claim``.
#:
#: A debounced operation gives up its unique key at once, since the claim reads its arguments.
#:
#: The id is named twice, or on a young table the planner would start from all open operations.
#: ``IS NOT DISTINCT FROM``: see ``CLAIM_IS_HELD``.
CLAIM = f"""
WITH claimed AS (
    UPDATE operations_operation AS o
    SET state = 'running',
        epoch = nextval('operations_epoch'),
        attempts = o.attempts + 1,
        claimed_by = %(claimed_by)s,
        started_at = statement_timestamp(),
        due_at = statement_timestamp() + %(ttl)s * interval '1 second',
        sent_at = LEAST(o.sent_at, %(sent_at)s::timestamptz),
        deferred_since = o.deferred_since
            + GREATEST(interval '0', statement_timestamp() - o.not_before - interval '1 second'),
        slot = CASE WHEN %(shares)s THEN (
            SELECT min(free) FROM (
                SELECT count(*), array_agg(mod(slot, {SLOTS})) AS slots FROM operations_operation
                WHERE resource = o.resource AND resource <> '' AND state = 'running'
                  AND slot >= {FIRST_SLOT}
            ) AS taken, generate_series(0, count) AS free WHERE (free = ANY(slots)) IS NOT TRUE
        ) ELSE 0 END,
        asleep = false, parked = false, waiting = NULL, throttled = NULL,
        unique_key = CASE WHEN NOT %(debounced)s THEN o.unique_key END,
        on_failure = CASE WHEN NOT o.on_failure THEN false ELSE %(on_failure)s::boolean END,
        version = o.version + 1
    FROM (
        SELECT id, epoch, started_at, set_config('synchronous_commit',
            CASE WHEN %(durable)s THEN current_setting('synchronous_commit') ELSE 'off' END, true)
        FROM operations_operation
        WHERE id = %(id)s AND state IS NOT DISTINCT FROM 'pending' FOR NO KEY UPDATE SKIP LOCKED
    ) AS prior
    WHERE o.id = %(id)s AND o.id = prior.id AND o.state IS NOT DISTINCT FROM 'pending'
      AND o.kind IS NOT DISTINCT FROM %(kind)s
      AND o.not_before <= statement_timestamp()
      AND {IS_EXPIRED} IS NOT TRUE
      AND NOT EXISTS (
          SELECT FROM operations_kindcontrol AS control
          WHERE control.kind = o.kind AND (paused OR (
              %(limited)s AND (rate IS NOT NULL OR max_running IS NOT NULL)
              AND (NOT %(locked)s OR max_running <= (
                  SELECT count(*) FROM operations_operation
                  WHERE kind = control.kind AND state = 'running' AND due_at IS NOT NULL
              ))
          ))
      )
      AND (NOT %(counted)s OR NOT EXISTS (
          SELECT FROM {RATES}, operations_starts(rate.kind, rate.key, rate.period, true)
          WHERE (started < starts) IS NOT TRUE
      ))
      AND (o.resource = '' OR ((%(locked)s OR NOT %(can_share)s) AND o.id IN ({ADMITTED})))
    RETURNING {CLAIMED_COLUMNS}, o.rate_key,
        prior.epoch AS prior_epoch, prior.started_at AS prior_started_at
), start AS (
    INSERT INTO operations_ratestart (kind, key, until)
    SELECT rate.kind, rate.key, o.started_at + period * interval '1 second'
    FROM claimed AS o, LATERAL {RATES}
)
SELECT * FROM claimed
"""

#: What is left to the dispatcher only comes back into its sight. A locked row is being claimed,
#: parked or cancelled, and whoever does that wakes the resource afterwards. The subquery hides
#: the number of resources from the planner, which would otherwise plan each call anew.
WAKE = f"""
WITH next AS MATERIALIZED (
    SELECT o.id, %(can_send)s AND NOT {KIND_IS_LIMITED} AND NOT {FILLS_WINDOW} AS send,
        o.parked OR o.due_at > statement_timestamp() AS is_hidden
    FROM operations_operation AS o
    WHERE o.id = ANY(ARRAY(
        SELECT admitted.id FROM unnest((SELECT %(resources)s::text[])) AS o(resource),
            LATERAL ({ADMITTED}) AS admitted
    )) AND (o.state = 'pending' AND o.sent_at IS NULL AND NOT o.asleep) IS TRUE
    FOR NO KEY UPDATE OF o SKIP LOCKED
)
UPDATE operations_operation AS o
SET parked = false, sent_at = CASE WHEN send THEN statement_timestamp() END,
    due_at = statement_timestamp()
        + CASE WHEN send THEN %(lost_after)s ELSE 0 END * interval '1 second'
FROM next
WHERE o.id = next.id AND o.id = ANY(ARRAY(SELECT id FROM next WHERE send OR is_hidden))
RETURNING o.id, o.kind, o.sent_at, set_config('synchronous_commit',
    CASE WHEN %(alone)s THEN 'off' ELSE current_setting('synchronous_commit') END, true)
"""


def wake(
    resources: Collection[str], *, send: bool = True, asking: Iterable[uuid.UUID] = ()
) -> list[Envelope]:
    """Release the operations that these resources admit now. Return the messages to publish.

    The commit does not wait for the disk, since :func:`sweep` repeats what a crash undoes.

    :param send: the caller can publish; otherwise the dispatcher does
    """
    if not resources:
        return []
    parameters = {
        **rule_parameters(asking),
        **send_parameters(),
        "resources": list(resources),
        "can_send": send,
        "lost_after": conf.SEKALI_LOST_MESSAGE_AGE,
        "alone": not transaction.get_connection().in_atomic_block,
    }
    rows = persistently(partial(fetch_all, WAKE, parameters, prepared=True))
    return messages(row for row in rows if row["sent_at"])


def wake_on_commit(resources: Iterable[str], *, send: bool = True) -> list[Envelope]:
    """:func:`wake` after the commit, so that no user's transaction holds the next operation.

    :returns: a list that the commit fills with the messages to publish
    """
    woken: list[Envelope] = []
    if names := set(resources) - {""}:
        transaction.on_commit(lambda: woken.extend(wake(names, send=send)), robust=True)
    return woken


#: Jumps through the index to the first parked operation of each kind on each resource, so a long
#: line costs no more than a short one. ``ADMITTED`` would read all of a line that is blocked, or
#: that keeps its order behind one that is not parked. Neither ``may_start``.
_WAITED_FOR = f"""
WITH RECURSIVE walk(resource, kind, cancel_requested, seq) AS (
    SELECT %(resource)s::text, %(kind)s::text, false, NULL::bigint
    UNION ALL
    SELECT next.* FROM walk, LATERAL (
        SELECT resource::text, kind::text, cancel_requested, seq FROM operations_operation
        WHERE parked AND finished_at IS NULL AND (resource, kind) > (walk.resource, walk.kind)
        ORDER BY resource, kind, cancel_requested DESC, seq LIMIT 1
    ) AS next
)
SELECT resource, kind, cancel_requested OR (NOT {BLOCKED_BY_DEAD} AND (
    kind <> ALL(%(fifo_kinds)s::text[]) OR (
        SELECT parked OR (
            SELECT dead.seq FROM operations_operation AS dead
            WHERE dead.resource = o.resource AND dead.resource <> '' AND dead.state = 'dead'
            ORDER BY dead.seq LIMIT 1
        ) < seq FROM operations_operation
        WHERE resource = o.resource AND resource <> '' AND {IN_LINE} AND seq >= {FIRST_SEQ}
        ORDER BY {LINE_ORDER} LIMIT 1
    )
)) AS may_start
FROM walk AS o WHERE seq IS NOT NULL LIMIT %(limit)s
"""


def sweep(after: Row | None = None) -> Row | None:
    """Wake some of the resources that have parked operations. Return where to continue."""
    bookmarks.tidy()
    parameters = {**(after or {"resource": "", "kind": ""}), **rule_parameters(), "limit": SWEEP}
    rows = fetch_all(_WAITED_FOR, parameters, indexed=True)
    wake({row["resource"] for row in rows if row["may_start"]}, send=False)
    return rows[-1] if len(rows) == SWEEP else None


_LANE = "COALESCE(owner_id::text, '') || ':' || scope"

_NEXT_PAGE = f"""
SELECT id, resource, priority * -1 AS rank, {_LANE} AS lane, seq FROM operations_operation
WHERE kind = %(kind)s AND NOT parked AND {IS_DUE}
  AND (priority * -1, {_LANE}, seq) > (%(rank)s, %(lane)s, %(seq)s)
  AND resource <> ALL(%(seen)s::text[])
ORDER BY rank, lane, seq LIMIT %(size)s
"""

#: An equal share from each of the next lanes. ``UNION`` ends the walk when it has come full circle.
_IN_TURN = f"""
WITH RECURSIVE due AS NOT MATERIALIZED (
    SELECT id, resource, seq, {_LANE} AS lane FROM operations_operation
    WHERE kind = %(kind)s AND NOT parked AND {IS_DUE} AND priority * -1 = %(rank)s
), circle(name, is_start) AS (
    SELECT %(lane)s::text, true
    UNION
    SELECT COALESCE(
        (SELECT lane FROM due WHERE lane > name ORDER BY lane LIMIT 1),
        (SELECT lane FROM due ORDER BY lane LIMIT 1)
    ), false FROM circle
), lanes AS MATERIALIZED (
    SELECT name, row_number() OVER () AS turn
    FROM (SELECT name FROM circle WHERE NOT is_start LIMIT %(size)s) AS next
)
SELECT id, resource, lane FROM lanes CROSS JOIN LATERAL (
    SELECT * FROM due WHERE lane = name
    ORDER BY seq LIMIT (SELECT ceil(%(size)s::float8 / count(*)) FROM lanes)
) AS share
ORDER BY row_number() OVER (PARTITION BY turn ORDER BY seq), turn LIMIT %(size)s
"""

#: The lane that this process served last, by kind.
_served: dict[str, str] = {}


def choose(kind: Kind, limit: int) -> list[uuid.UUID]:
    """The next operations of a kind that have no message. It parks those that it passes over.

    It takes several statements, so that PostgreSQL knows how many rows each one gets. It expects
    one row if its statistics are older than the backlog, and would then compare all with all.
    """
    throttle = rates.Throttle(kind)
    ready: list[Row] = []
    seen: set[str] = set()
    after, size = {"rank": -(2**15), "lane": "", "seq": 0}, min(limit + 1, PAGE)
    while len(ready) <= limit:
        parameters = {**after, "kind": kind.name, "seen": list(seen), "size": size}
        page = fetch_all(_NEXT_PAGE, parameters, indexed=True)
        ready += throttle.within_rate(_admitted(page, kind, ready), page)
        if len(page) < size:
            break
        if size == PAGE:  # the rest of a very long line is parked in later rounds
            seen |= {row["resource"] for row in page} - {""}
        after, size = page[-1], min(4 * size, PAGE)
    ready.sort(key=lambda row: (row["rank"], row["seq"]))

    if len(ready) > limit:
        # The lowest priority that gets any room shares it. What some lanes leave goes to others.
        rank = ready[limit - 1]["rank"]
        higher = sum(row["rank"] < rank for row in ready)
        after = {"rank": rank, "lane": _served.get(kind.name, "")}
        parameters = {**after, "kind": kind.name, "size": limit - higher}
        if shares := fetch_all(_IN_TURN, parameters, indexed=True):
            _served[kind.name] = shares[-1]["lane"]
            ready[higher:higher] = throttle.within_rate(_admitted(shares, kind, ready), shares)
    return list(dict.fromkeys(row["id"] for row in ready))[:limit]


#: Parks those of ``ids`` that must wait, and returns what may go in their place. A limited kind
#: stays in the dispatcher's sight, since it keeps no place on its resource.
_SORT_OUT = f"""
WITH admitted AS MATERIALIZED (
    SELECT admitted.id FROM unnest(%(resources)s::text[]) AS o(resource),
        LATERAL ({ADMITTED}) AS admitted
), parked AS (
    UPDATE operations_operation SET parked = true, deferred_since = NULL
    WHERE id = ANY(ARRAY(
        SELECT id FROM operations_operation
        WHERE id = ANY(ARRAY(SELECT unnest(%(ids)s::uuid[]) EXCEPT SELECT id FROM admitted))
          AND ({IS_DUE} AND NOT {KIND_IS_LIMITED}) IS TRUE
        FOR NO KEY UPDATE SKIP LOCKED
    ))
    RETURNING resource
)
SELECT id, resource FROM (
    SELECT id, resource FROM operations_operation
    WHERE id = ANY(ARRAY(SELECT id FROM admitted)) AND (kind = %(kind)s AND {IS_DUE}) IS TRUE
    ORDER BY {LINE_ORDER}
) AS next
UNION ALL
SELECT DISTINCT NULL::uuid, resource FROM parked
"""


def _admitted(due: list[Row], kind: Kind, chosen: list[Row]) -> list[Row]:
    """Replace the operations of each resource by those that may start there now."""
    ids = [row["id"] for row in due if row["resource"]]
    if not ids:
        return due
    resources = {row["resource"] for row in due} - {""}
    asking = ids + [row["id"] for row in chosen if row["resource"] in resources]
    parameters = {"ids": ids, "resources": list(resources), "kind": kind.name}
    first: dict[str, list[uuid.UUID]] = {}
    crowded = []
    for row in fetch_all(_SORT_OUT, parameters | rule_parameters(asking), indexed=True):
        if row["id"] is None:
            crowded.append(row["resource"])
        else:
            first.setdefault(row["resource"], []).append(row["id"])
    wake(crowded, send=False, asking=(id for each in first.values() for id in each))
    return [
        {**row, "id": id}
        for row in due
        for id in (first.pop(row["resource"], []) if row["resource"] else [row["id"]])
    ]
