"""Turning the ticks of stored schedules into operations.

A batch of rows advances in the transaction that stores their operations, so each tick gives one
operation, however many dispatchers run and wherever one dies. One statement inserts those of a
batch. Ticks that need more, or that fail, are then served one by one.
"""

import json
import random
import time
import uuid
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from types import SimpleNamespace
from typing import Any, NamedTuple

from django.db import Error, InterfaceError, OperationalError, transaction
from psycopg.errors import LockNotAvailable

from operations.controls import quotas
from operations.database import execute, fetch_all, read_committed
from operations.errors import NotAccepting, NotReady, QuotaUsedUp
from operations.kinds import Kind, invocation, payload, registry
from operations.kinds.timetable import TICK, Timetable
from operations.middleware import chain
from operations.observability import logs
from operations.states import acceptance
from operations.stored_schedules.changes import timetable_of
from operations.submission import Submission

log = logs.get_logger(__name__)

#: A tick may need a savepoint, and above 64 in a transaction PostgreSQL slows down other sessions.
BATCH = 50
#: Seconds after which the dispatcher returns to its other work.
TURN = 0.1
#: When a tick that cannot fire yet is tried again.
POSTPONEMENT = timedelta(seconds=2)


def with_tick(captured: dict[str, Any] | None, tick: datetime | None) -> str | None:
    """The ``captured`` column of an operation, from which its claim reads ``scheduled_for``."""
    if tick is not None:
        captured = (captured or {}) | {TICK: tick.astimezone(UTC).isoformat()}
    return json.dumps(captured) if captured else None


_OPEN = """
SELECT id FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[]) AND (finished_at IS NULL) IS TRUE
"""


def _blocking(schedules: Iterable[tuple[str, uuid.UUID | None]]) -> set[uuid.UUID]:
    """Given ``overlap`` and the last operation of each: those that make it skip its tick."""
    ids = [last for overlap, last in schedules if overlap == "skip" and last]
    return {row["id"] for row in fetch_all(_OPEN, {"ids": ids})} if ids else set()


def skips(overlap: str, last_operation: uuid.UUID | None) -> bool:
    """Whether a tick is skipped, because the last operation of its schedule has not ended."""
    return bool(_blocking([(overlap, last_operation)]))


def _kind_of(row: SimpleNamespace) -> Kind:
    return registry.get(registry.get(row.kind).alias_of or row.kind)


def _input(kind: Kind, row: SimpleNamespace) -> payload.Input:
    if row.payload_revision > kind.payload_revision:
        raise NotReady(POSTPONEMENT.seconds, "A newer version of the code saved the arguments.")
    stored = payload.Input(row.payload, json.dumps(row.payload), row.validated, {})
    is_current = row.payload_revision == kind.payload_revision
    if is_current and not kind.template_names:
        return stored
    # Loading may read rows that only the schedule's tenant can see.
    with chain.around_stored(SimpleNamespace(**vars(row), resource="")):
        if is_current:
            return stored._replace(data=invocation.load(kind, row))
        return payload.revalidate(kind, row, row.payload)


def _submission(row: SimpleNamespace, tick: datetime | None) -> Submission:
    kind = _kind_of(row)
    submission = Submission(
        kind,
        owner=row.owner_id,
        priority=row.priority,
        captured=with_tick(row.captured, tick),
        input=_input(kind, row),
    )
    submission.scope = row.scope  # even an empty one, which would become that of this process
    return submission


def _enqueue(row: SimpleNamespace, tick: datetime | None) -> uuid.UUID:
    id: uuid.UUID = _submission(row, tick).accept(lambda: None).operation["id"]
    return id


class Outcome(NamedTuple):
    """What became of a tick: the new values of its row."""

    id: int
    next_at: datetime
    due_at: datetime | None
    operation: uuid.UUID | None = None
    problem: str = ""


_RECORD = """
UPDATE operations_storedschedule AS s
SET next_at = new.next_at, due_at = new.due_at, problem = new.problem,
    last_at = CASE WHEN new.operation IS NULL THEN s.last_at ELSE statement_timestamp() END,
    last_operation = COALESCE(new.operation, s.last_operation)
FROM unnest(%(id)s::bigint[], %(next_at)s::timestamptz[], %(due_at)s::timestamptz[],
    %(operation)s::uuid[], %(problem)s::text[]) AS new (id, next_at, due_at, operation, problem)
WHERE s.id = new.id AND s.id = ANY(%(id)s::bigint[])
"""


def record(*outcomes: Outcome) -> None:
    columns = map(list, zip(*outcomes, strict=True))
    execute(_RECORD, dict(zip(Outcome._fields, columns, strict=True)))


def run_now(row: SimpleNamespace) -> uuid.UUID:
    """Enqueue an extra operation of a locked schedule."""
    id = _enqueue(row, None)
    record(Outcome(row.id, row.next_at, row.due_at, id))
    return id


def fire(row: SimpleNamespace) -> Outcome:
    """Serve the next tick of a locked schedule. The caller must :func:`record` the outcome."""
    next_at = timetable_of(row).next_after(max(row.now, row.next_at), row.next_at)
    if skips(row.overlap or _kind_of(row).overlap, row.last_operation):
        return _skipped(row, next_at)
    return Outcome(row.id, next_at, next_at, _enqueue(row, row.next_at))


def _skipped(row: SimpleNamespace, next_at: datetime) -> Outcome:
    log.info("tick_skipped", extra={"schedule": row.name})
    return Outcome(row.id, next_at, next_at, problem="Skipped: the last run had not ended.")


def _fire_together(rows: list[SimpleNamespace], deadline: float) -> list[Outcome]:
    """:func:`fire` for those schedules of one kind that need no statement of their own."""
    kind, next_after = _kind_of(rows[0]), cache(Timetable.next_after)
    overlaps = {row.id: row.overlap or kind.overlap for row in rows}
    blocking = _blocking((overlaps[row.id], row.last_operation) for row in rows)
    skipped, fired, new = [], [], []
    for row in rows:
        with suppress(Exception):  # the tick is tried again alone, which reports the error
            next_at = next_after(timetable_of(row), max(row.now, row.next_at), row.next_at)
            if overlaps[row.id] == "skip" and row.last_operation in blocking:
                skipped.append((row, next_at))
            elif row.owner_id is None or not quotas.quota_of(row.owner_id, kind.name):
                submission = _submission(row, row.next_at)
                new.append(submission.columns() | submission.input_columns())
                fired.append(Outcome(row.id, next_at, next_at, submission.id))
        if time.monotonic() >= deadline:
            break
    inserted = acceptance.accept_each(new, kind.debounce) if new else set()
    outcomes = [outcome for outcome in fired if outcome.operation in inserted]
    return outcomes + [_skipped(*each) for each in skipped]


def _is_outage(error: Exception) -> bool:
    is_locked = isinstance(error.__cause__, LockNotAvailable)
    return isinstance(error, OperationalError | InterfaceError) and not is_locked


def _try_to_fire(row: SimpleNamespace) -> Outcome:
    """One schedule's trouble must not stop the others."""
    extra = {"schedule": row.name}
    try:
        with transaction.atomic():
            return fire(row)
    except (OperationalError, InterfaceError) as error:
        if _is_outage(error):
            raise  # the whole batch stays due
        return _postponed(row, "An open transaction holds its owner or its unique value.")
    except NotReady as error:
        return _postponed(row, error.why)
    except (NotAccepting, QuotaUsedUp) as error:
        log.warning("tick_refused", extra=extra)
        problem = f"Skipped: {error}"
    except Exception as error:
        log.exception("tick_failed", extra=extra)
        problem = f"Failed with {type(error).__name__}. The dispatcher's log has the details."
    try:
        next_at = timetable_of(row).next_after(row.now, row.next_at)
    except (LookupError, StopIteration):  # this host's time zone data may be older
        return _postponed(row, "The dispatcher cannot compute the next run.")
    return Outcome(row.id, next_at, next_at, problem=problem)


def _postponed(row: SimpleNamespace, why: str) -> Outcome:
    """The tick stays, behind the others that are due."""
    log.info("tick_postponed", extra={"schedule": row.name})
    return Outcome(row.id, row.next_at, row.now + POSTPONEMENT, problem=f"Postponed. {why}")


#: One look into the index for each kind.
KINDS_WITH_TICKS = """
SELECT known.kind FROM unnest(%(kinds)s::text[]) AS known (kind), LATERAL (
    SELECT FROM operations_storedschedule
    WHERE kind = known.kind AND due_at <= statement_timestamp() ORDER BY due_at LIMIT 1
) AS first
"""
#: Locks of users' transactions must not hold up the dispatcher. The owner's foreign key is checked
#: at once, so that a locked user fails one tick and not the commit of all.
_TAKE = """
SET LOCAL lock_timeout = '50ms';
SET CONSTRAINTS ALL IMMEDIATE;
SELECT *, statement_timestamp() AS now FROM operations_storedschedule
WHERE kind = %(kind)s AND due_at <= statement_timestamp()
ORDER BY due_at LIMIT %(batch)s FOR UPDATE SKIP LOCKED
"""


def fire_due() -> bool:
    """Fire due schedules for one :data:`TURN`. Returns whether more may be due.

    Those of a kind that this process does not know stay due, for a version that does.
    """
    known = {"kinds": [kind.name for kind in registry.kinds()]}
    kinds = [row["kind"] for row in fetch_all(KINDS_WITH_TICKS, known, indexed=True)]
    random.shuffle(kinds)  # the turn may not last for all of them
    deadline = time.monotonic() + TURN
    while kinds:
        kind = kinds.pop(0)
        if _fire_batch(kind, deadline):
            kinds.append(kind)
        if time.monotonic() >= deadline:
            break
    return bool(kinds)


def _fire_batch(kind: str, deadline: float) -> bool:
    """Returns whether more of this kind may be due."""
    with read_committed():
        rows = [SimpleNamespace(**row) for row in fetch_all(_TAKE, {"kind": kind, "batch": BATCH})]
        if not rows:
            return False
        try:
            with transaction.atomic():
                outcomes = _fire_together(rows, deadline)
        except Error as error:
            if _is_outage(error):
                raise
            outcomes = []
        served = {outcome.id for outcome in outcomes}
        for row in (row for row in rows if row.id not in served):
            outcomes.append(_try_to_fire(row))
            if time.monotonic() >= deadline:
                break
        record(*outcomes)
    return len(rows) == BATCH or len(outcomes) < len(rows)
