"""Carries replay runs out, a small part in each round of the dispatcher.

One step of a run is one short transaction, which locks the row of the run: collect items, count
operations that have ended, decide about the next dead letters. A process that dies leaves the
whole step done or not done. So nothing is decided twice, and nothing is forgotten.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from django.db import InterfaceError, OperationalError, transaction
from django.db.models import Exists, OuterRef, Q, QuerySet
from django.db.models.functions import Now
from uuid_utils.compat import uuid7

from operations.choices import BulkAction, ItemState, LetterState, RunAction, RunState
from operations.controls.audit import Author
from operations.controls.operation_conditions import UNFINISHED
from operations.database import finds_any
from operations.dead_letters import review
from operations.dead_letters.obstacles import CannotReplay, find_obstacles
from operations.kinds import registry
from operations.kinds.rate import refilled
from operations.models import DeadLetter, Operation, ReplayItem, ReplayRun
from operations.models.run_state_field import stored_state
from operations.observability import logs
from operations.selection import bulk_steps, letter_filter, run_items
from operations.selection.call_filter import CallFilter
from operations.selection.followed_operations import follow
from operations.selection.holds import hold_of
from sekali.conf import conf
from sekali.crashpoints import crash_point

log = logs.get_logger(__name__)

#: Seconds that one round spends on runs. The others have their turn in the next one.
SECONDS = 0.5
#: Seconds until the next step of a run that cancels, or whose rate needs more steps than usual.
HURRIED = 0.1
#: Seconds between two checks of the operations that a paused or cancelled run has left behind.
REST = 5
#: Items that one step adds to a run.
COLLECTED_AT_ONCE = 10_000
#: Dead letters that are read and decided about at once.
DECIDED_AT_ONCE = 100
#: Operations of one run that may be pending or running at the same time.
WINDOW = 200
#: Of these, so many may be in the queue, where a new operation waits behind them. More are allowed
#: while workers take them quickly: twice as many as they have begun since the last step.
QUEUED = 10
#: Seconds without a step after which a dispatcher skips what only a newer version can replay. Until
#: then it leaves the run to a dispatcher of that version, as during a deploy.
NEWER_VERSION = 30
#: For each run, the step in which this process has skipped what only a newer version can replay. As
#: long as nobody else makes a step after it, there is no use in waiting again.
_skipped_at: dict[int, datetime] = {}
#: What a failure is, by the action of the run.
_FAILED = {
    RunAction.REPLAY.value: "operations are dead again",
    RunAction.DISCARD.value: "discards have failed: the compensations are dead",
    BulkAction.RUN_AGAIN.value: "have failed when they ran again",
}
#: The share of failures means nothing before so many operations have ended.
SMALLEST_SAMPLE = 10


class _NeedsNewerVersion(Exception):
    """This version of the code does not know a kind, or a payload, of the run."""


def advance_runs() -> float:
    """Make one step of each run that goes on. Return the seconds after which one needs the next.

    A step that fails is made again in the next round. If the cause is not the database, the run
    pauses.
    """
    if not finds_any(_active_runs):
        return math.inf
    deadline, wait = time.monotonic() + SECONDS, math.inf
    for id, action in _active_runs().order_by("advanced_at").values_list("pk", "action")[:100]:
        if time.monotonic() > deadline:
            break
        if advance_run(id, action):
            wait = HURRIED
    return wait


def _active_runs() -> QuerySet[ReplayRun]:
    has_left = Q(in_progress__gt=0, advanced_at__lt=Now() - timedelta(seconds=REST))
    return ReplayRun.objects.filter(Q(state=RunState.RUNNING) | has_left)


def advance_run(id: int, action: str) -> bool:
    """Make one step of one run, unless another process is making one. Return whether to hurry."""
    is_hurried = False
    try:
        with transaction.atomic():
            is_hurried = _make_step(id)
            crash_point("run.decided")
    except _NeedsNewerVersion as error:
        log.info("replay_run_needs_newer_version", extra={"run": id, "reason": str(error)})
    except (OperationalError, InterfaceError) as error:
        log.warning("replay_run_not_advanced", extra={"run": id, "reason": str(error)})
    except Exception as error:
        log.exception("replay_run_failed", extra={"run": id})
        reason = f"Unexpected error (see the log): {type(error).__name__}"
        running = ReplayRun.objects.filter(pk=id, state=RunState.RUNNING)
        running.update(state=stored_state(action, RunState.PAUSED), pause_reason=reason)
    crash_point("run.committed")
    return is_hurried


def _make_step(id: int) -> bool:
    # Another dispatcher may be making a step of this run.
    locked = ReplayRun.objects.select_for_update(skip_locked=True).filter(pk=id)
    run = locked.annotate(now=Now()).first()
    if run is None:
        return False
    before = run.waiting, run.in_progress, run.next_operation
    _advance(run, run.now)
    run.advanced_at = run.now
    run.save()
    is_quick = run.action == BulkAction.CANCEL or run.rate * conf.SEKALI_DISPATCH_INTERVAL > QUEUED
    return is_quick and before != (run.waiting, run.in_progress, run.next_operation)


def _advance(run: ReplayRun, now: datetime) -> None:
    progress = follow(run)
    run.in_progress = progress.open
    run.succeeded += progress.ended[ItemState.SUCCEEDED]
    run.failed += progress.ended[ItemState.FAILED]
    run.skipped += progress.ended[ItemState.SKIPPED]
    if run.state != RunState.RUNNING:
        return
    if run.is_bulk and not run.collected:
        _collect_operations(run)  # it acts on them while it looks for more
    if not run.collected and not run.is_bulk:
        _collect(run)
    elif run.collected and run.waiting == run.in_progress == 0:
        run.state, run.finished_at = RunState.DONE, now
    elif run.starts_at <= now and run.action == BulkAction.CANCEL:
        bulk_steps.cancel_next(run, time.monotonic() + SECONDS / 2)
    elif run.starts_at <= now:
        seconds = (now - max(run.advanced_at, run.starts_at)).total_seconds()
        run.tokens = refilled(run.tokens, run.rate, seconds)
        if _too_many_fail(run):
            succeeded, failed = _recent(run)
            _pause(run, f"{failed} of {succeeded + failed} {_FAILED[run.action]}.")
        else:
            queue = max(QUEUED, 2 * progress.begun) - progress.queued
            is_fresh = (now - run.advanced_at).total_seconds() < NEWER_VERSION
            if _decide_next(run, queue, is_fresh and _skipped_at.get(run.pk) != run.advanced_at):
                _skipped_at[run.pk] = now


def uncollected(run: ReplayRun) -> QuerySet[DeadLetter]:
    """The letters that have no item yet. Those that arrive after its start are not in the run."""
    letters = letter_filter.parse(run.filter).letters()
    return letters.filter(pk__gt=run.collected_to, pk__lte=run.last_letter).order_by("pk")


def _collect(run: ReplayRun) -> None:
    page = list(uncollected(run).values_list("pk", flat=True)[:COLLECTED_AT_ONCE])
    run_items.add(run, page)
    run.collected_to = page[-1] if page else run.last_letter
    run.collected = len(page) < COLLECTED_AT_ONCE


def _collect_operations(run: ReplayRun) -> None:
    """Only a process that knows a kind can name its arguments, and tell which are hidden."""
    calls = CallFilter.of(run)
    for kind in calls.kinds if calls.where else ():
        if registry.find(kind) is None:
            raise _NeedsNewerVersion(kind)
    bulk_steps.collect(run, time.monotonic() + SECONDS / 2)


def _recent(run: ReplayRun) -> tuple[int, int]:
    """How many have succeeded and failed since the start or the last resume."""
    return run.succeeded - run.succeeded_before, run.failed - run.failed_before


def shortfall(run: ReplayRun) -> str:
    """A sentence for people if the run does less than its rate or its count says; or nothing."""
    if run.action == BulkAction.CANCEL:
        own = run.items.filter(letter=-OuterRef("seq"), state=ItemState.SUCCEEDED)
        asked = Operation.objects.filter(UNFINISHED, Exists(own), cancel_requested=True)
        count = asked.count() if run.finished_at else 0
        return f"{count:,} had started, and have yet to end in a worker." if count else ""
    is_under_way = run.state == RunState.RUNNING and sum(_recent(run)) >= max(1, run.canary)
    if is_under_way and run.waiting and run.tokens >= max(1, 0.9 * run.rate):
        return (
            f"It cannot keep its rate of {run.rate:g} a second. A run goes no faster than the "
            "workers end its calls, and gives way to other work."
        )
    return ""


def _too_many_fail(run: ReplayRun) -> bool:
    succeeded, failed = _recent(run)
    ended = succeeded + failed
    sample = min(SMALLEST_SAMPLE, run.canary or SMALLEST_SAMPLE)
    return ended >= sample and failed > run.failure_limit * ended


def _room(run: ReplayRun, queue: int) -> int:
    """How many operations the run may start before others of it have ended.

    :param queue: how many it may add to the queue
    """
    room = min(WINDOW - run.in_progress, queue)
    ended = sum(_recent(run))
    if ended < run.canary:
        room = min(room, run.canary - ended - run.in_progress)
    return max(0, room)


def _started(run: ReplayRun) -> int:
    """How many operations the run has started. A discard starts one only to undo effects."""
    return run.in_progress + (run.succeeded if run.action != RunAction.DISCARD else 0)


def _decide_next(run: ReplayRun, queue: int, is_fresh: bool) -> bool:
    """Decide about the next dead letters, or pause the run if something holds it up.

    What starts no operation costs little, so more of them follow. The arguments and the answer are
    those of :func:`_room` and :func:`_decide`.
    """
    deadline = time.monotonic() + SECONDS / 2
    waiting, most = run.waiting, _started(run) + queue
    newer = False
    while run.waiting and run.state == RunState.RUNNING and time.monotonic() < deadline:
        room = _room(run, most - _started(run))
        limit = min(int(run.tokens), DECIDED_AT_ONCE, room)
        if reason := hold_of(run, limit, is_full=room == 0):
            _pause(run, reason)
        if reason or not limit:
            break
        try:
            newer |= _decide(run, limit, is_fresh)
        except _NeedsNewerVersion:
            if run.waiting == waiting:
                raise
            break  # What is decided stays so. The next step begins with these.
    return newer


def _decide(run: ReplayRun, limit: int, is_fresh: bool) -> bool:
    """Decide about the next dead letters, in the order in which their operations were accepted.

    :param is_fresh: a dispatcher of another version may have made a step of this run lately
    :returns: whether some of them were for another version of the code
    :raises _NeedsNewerVersion: the run is fresh, and this step is for another version of the code
    """
    items = list(run.items.filter(state=ItemState.WAITING).order_by("seq", "letter")[:limit])
    if not items:
        run.waiting = 0  # They have been pruned.
        return False
    newer = (_repeat if run.is_bulk else _decide_letters)(run, items, is_fresh)
    run_items.store((item.pk, item.state, item.note, item.operation) for item in items)
    states = Counter(item.state for item in items)
    run.tokens -= states[ItemState.IN_PROGRESS] + states[ItemState.SUCCEEDED]
    run.waiting -= len(items) - states[ItemState.WAITING]
    run.in_progress += states[ItemState.IN_PROGRESS]
    run.succeeded += states[ItemState.SUCCEEDED]
    run.skipped += states[ItemState.SKIPPED]
    return newer


def _repeat(run: ReplayRun, items: list[ReplayItem], is_fresh: bool) -> bool:
    operations = Operation.objects.filter(pk__in=[item.operation for item in items])
    newer = _has_newer(operations.only("kind", "payload_revision"), is_fresh)
    if reason := bulk_steps.repeat(run, items):
        _pause(run, reason)
    return newer


def _decide_letters(run: ReplayRun, items: list[ReplayItem], is_fresh: bool) -> bool:
    known = DeadLetter.objects.select_related("operation__record")
    letters = known.in_bulk([item.letter for item in items])
    newer = _has_newer((each.operation for each in letters.values() if each.operation), is_fresh)
    is_open = [letter for letter in letters.values() if letter.state == LetterState.OPEN]
    obstacles = {}
    if run.payload is None:
        obstacles = find_obstacles(is_open, run.action, force=run.force)
    for item in items:
        letter = letters.get(item.letter)
        if letter is None:
            item.state, item.note = (
                ItemState.SKIPPED,
                "Its operation has been pruned.",
            )
        elif letter.state != LetterState.OPEN:
            item.state, item.note = ItemState.SKIPPED, f"It is {letter.state} already."
        elif letter.pk in obstacles:
            item.state, item.note = ItemState.SKIPPED, obstacles[letter.pk]
        else:
            _carry_out(run, letter, item)
    return newer


def _carry_out(run: ReplayRun, letter: DeadLetter, item: ReplayItem) -> None:
    """Decide about one dead letter, and store in its item what has become of it.

    :raises OperationalError: the database does not answer, or a row is locked; the step is repeated
    """
    author = Author(run.author_name, run.author_id)
    item.state = ItemState.SKIPPED
    decided: str | bool | None
    try:
        if run.action == RunAction.DISCARD:
            compensation = uuid7()
            decided = review.discard(
                letter, by=author, reason=run.reason, compensation=compensation
            )
            follows = decided == LetterState.DISCARDING
            if follows:  # the run waits for the end of this one
                item.operation = compensation
        else:
            decided = review.replay(letter, by=author, reason=run.reason, payload=run.payload)
            follows = letter.operation_id is not None
    except CannotReplay as refusal:
        item.note = str(refusal)
    except (OperationalError, InterfaceError):
        raise
    except Exception as error:
        # A letter that always fails must not stop the others.
        log.exception("dead_letter_not_decided", extra={"letter": letter.pk, "run": run.pk})
        item.note = f"Unexpected error (see the log): {type(error).__name__}"
    else:
        if not decided:
            item.note = "Someone else has replayed or discarded it."
        else:
            item.state = ItemState.IN_PROGRESS if follows else ItemState.SUCCEEDED


def _has_newer(operations: Iterable[Operation], is_fresh: bool) -> bool:
    """Whether one has a kind that this version does not know, or a payload that is newer.

    :raises _NeedsNewerVersion: one has, and the run is fresh
    """
    for operation in operations:
        kind = registry.find(operation.kind)
        if kind is None or operation.payload_revision > kind.payload_revision:
            if is_fresh:
                raise _NeedsNewerVersion(operation.kind)
            return True
    return False


def _pause(run: ReplayRun, reason: str) -> None:
    run.state, run.pause_reason = RunState.PAUSED, reason
    log.warning("replay_run_paused", extra={"run": run.pk, "reason": reason})
