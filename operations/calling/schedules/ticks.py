"""Creates a call for each tick, that is, each time at which a schedule is due.

A schedule's row advances in the transaction that stores the call. So each tick gives one call,
however many dispatchers run and wherever one dies.
"""

import math
import random
import time
import uuid
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial

from django.db import OperationalError, transaction
from psycopg.errors import LockNotAvailable

from operations.calling.schedules import declared, stored
from operations.calling.schedules.locked import Locked, Outcome, kind_named
from operations.calling.submission import Submission
from operations.definitions.timetable import Timetable
from operations.errors import NotAccepting, NotReady, QuotaUsedUp
from operations.observability import logs
from operations.store.accepting import acceptance
from operations.store.controls import quotas
from operations.store.database import fetch_all, is_outage, read_committed

log = logs.get_logger(__name__)

#: The most schedules to fire in one transaction. Each may need a savepoint, and more than 64 of
#: those in a transaction slow down PostgreSQL's other connections.
BATCH = 50
#: Seconds that the dispatcher spends on stored schedules before it returns to its other work.
TURN = 0.1
#: The delay before a due schedule is tried again, if its call can't be created yet.
POSTPONEMENT = timedelta(seconds=2)


class Scheduler:
    """Fires the declared and the stored schedules of the operations that this process knows."""

    def __init__(self) -> None:
        self._timetables: dict[str, Timetable] = {}
        self._next_declaration = 0.0
        #: Whether the last call of :meth:`tick` left due schedules for the next one.
        self.has_more = False

    def tick(self) -> None:
        """Fire the schedules that are due."""
        self.has_more = False
        if time.monotonic() >= self._next_declaration:
            self._declare()
        for name in declared.due(self._timetables):
            self._fire(name, self._timetables[name])
        self.has_more = fire_due()

    def _declare(self) -> None:
        self._timetables = declared.declare(is_first_time=not self._timetables)
        self._next_declaration = time.monotonic() + declared.DECLARE_INTERVAL

    def _fire(self, name: str, timetable: Timetable) -> None:
        _fire_batch(partial(declared.take, name, timetable))


def fire_due() -> bool:
    """Fire stored schedules for up to :data:`TURN` seconds. Return whether more may be due."""
    kinds = stored.kinds_with_ticks()
    random.shuffle(kinds)  # for fairness, since the time may not suffice for all operations
    deadline = time.monotonic() + TURN
    while kinds:
        kind = kinds.pop(0)
        if _fire_batch(partial(stored.take, kind, BATCH), deadline):
            kinds.append(kind)
        if time.monotonic() >= deadline:
            break
    return bool(kinds)


def _fire_batch(take: Callable[[], Sequence[Locked]], deadline: float = math.inf) -> bool:
    """Lock, fire and advance one operation's due schedules. Return whether more may be due."""
    with read_committed():
        if not (rows := take()):
            return False
        outcomes = _try_to_fire(rows, deadline)
        record(*outcomes)
    return len(rows) == BATCH or len(outcomes) < len(rows)


def record(*outcomes: Outcome) -> None:
    outcomes[0].row.record(outcomes)


def run_now(row: stored.Stored) -> uuid.UUID:
    """Create an extra call from a stored schedule, without moving its next tick."""
    (id,) = _accept([row.submission(None)])
    record(Outcome(row, row.next_at, row.due_at, id))
    return id


def fire(rows: Sequence[Locked], deadline: float = math.inf) -> list[Outcome]:
    """Fire the next tick of each of these schedules, which all belong to one operation.

    The first schedule is always handled, and the others until ``deadline``. The caller must
    :func:`record` the outcomes.
    """
    unfinished = _unfinished([row.last_operation for row in rows if _may_skip(row)])
    idle, skipped, firing = [], [], []
    for row in rows:
        next_at = row.following_tick()
        outcome = Outcome(row, next_at, next_at)
        if row.paused or not row.kind:
            idle.append(outcome)
        elif _may_skip(row) and row.last_operation in unfinished:
            skipped.append(outcome._replace(problem="Skipped: the last run had not ended."))
        else:
            firing.append((outcome, row.submission(row.next_at)))
        if time.monotonic() >= deadline:
            break
    ids = _accept([submission for _, submission in firing])
    fired = [outcome._replace(operation=id) for (outcome, _), id in zip(firing, ids, strict=True)]
    for outcome in skipped:
        log.info("tick_skipped", extra={"schedule": outcome.row.name})
    return idle + skipped + fired


def _may_skip(row: Locked) -> bool:
    return bool(row.last_operation) and (row.overlap or kind_named(row.kind).overlap) == "skip"


_OPEN = """
SELECT id FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[]) AND (finished_at IS NULL) IS TRUE
"""


def _unfinished(ids: list[uuid.UUID | None]) -> set[uuid.UUID]:
    return {row["id"] for row in fetch_all(_OPEN, {"ids": ids})} if ids else set()


def _accept(submissions: list[Submission]) -> list[uuid.UUID]:
    """Store the calls, and return their ids.

    One statement inserts as many as possible. Calls that have a quota, are rejected or are merged
    with a waiting call are then handled one by one.
    """
    plain = [s for s in submissions if s.owner is None or not quotas.quota_of(s.owner, s.kind.name)]
    inserted = set()
    if len(plain) > 1:
        columns = [each.columns() | each.input_columns() for each in plain]
        inserted = acceptance.accept_each(columns, plain[0].kind.debounce)
    return [
        each.id if each.id in inserted else each.accept(lambda: None).operation["id"]
        for each in submissions
    ]


def _try_to_fire(rows: Sequence[Locked], deadline: float) -> list[Outcome]:
    """Create the calls of these due schedules in one savepoint, and return the outcomes.

    After an error, try each schedule separately, so that a broken one doesn't stop the others.
    """
    try:
        with transaction.atomic():
            return fire(rows, deadline)
    except Exception as error:
        if is_outage(error) and not isinstance(error.__cause__, LockNotAvailable):
            raise  # the whole batch stays due
        if len(rows) == 1:
            return [_outcome_of(error, rows[0])]
    outcomes = []
    for row in rows:
        outcomes += _try_to_fire([row], deadline)
        if time.monotonic() >= deadline:
            break
    return outcomes


def _outcome_of(error: Exception, row: Locked) -> Outcome:
    if isinstance(error, OperationalError):
        return _postponed(row, "An open transaction holds its owner or its unique value.")
    if isinstance(error, NotReady):
        return _postponed(row, error.why)
    if isinstance(error, NotAccepting | QuotaUsedUp):
        log.warning("tick_refused", extra={"schedule": row.name})
        problem = f"Skipped: {error}"
    else:
        log.error("tick_failed", exc_info=error, extra={"schedule": row.name})
        problem = f"Failed with {type(error).__name__}. The dispatcher's log has the details."
    try:
        next_at = row.following_tick()
    # This host's time zone data may be too old to know the schedule's zone.
    except LookupError, StopIteration:
        return _postponed(row, "The dispatcher cannot compute the next run.")
    return Outcome(row, next_at, next_at, problem=problem)


def _postponed(row: Locked, why: str) -> Outcome:
    """Return an outcome that retries the same tick later, after the other due schedules."""
    log.info("tick_postponed", extra={"schedule": row.name})
    return Outcome(row, row.next_at, row.now + POSTPONEMENT, problem="Postponed. ", detail=why)
