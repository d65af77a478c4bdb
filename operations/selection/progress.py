"""Carries runs out, a small part in each round of the dispatcher.

One step of a run is one short transaction, which locks the row of the run: collect items, count
operations that have ended, apply the action to the next items. A process that dies leaves the
whole step done or not done. So nothing is decided twice, and nothing is forgotten.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from django.db import InterfaceError, OperationalError, transaction
from django.db.models import Q, QuerySet
from django.db.models.functions import Now

from operations.choices import BulkAction, ItemState, RunAction, RunState
from operations.controls.audit import Author
from operations.controls.operation_conditions import UNFINISHED
from operations.database import finds_any
from operations.kinds import registry
from operations.kinds.rate import refilled
from operations.models import Operation, ReplayRun
from operations.observability import logs
from operations.selection import holds, plan, stored
from operations.selection.actions import ACTIONS, Action, unexpected
from operations.selection.followed_operations import SCHEDULED, follow
from operations.selection.query import Item
from sekali.conf import conf
from sekali.crashpoints import crash_point

log = logs.get_logger(__name__)

#: Seconds that one round spends on runs. The others have their turn in the next one.
SECONDS = 0.5
#: Seconds until the next step of a run that cancels, or whose rate needs more steps than usual.
HURRIED = 0.1
#: Seconds between two checks of the operations that a paused or cancelled run has left behind.
REST = 5
#: Dead letters, and calls, that one scan adds to a run. A scan of calls reads their payloads.
COLLECTED_AT_ONCE = 10_000
CALLS_AT_ONCE = 1_000
#: Items to which an action is applied at once, with a pace and without one.
DECIDED_AT_ONCE = 100
CANCELLED_AT_ONCE = 500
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
#: The share of failures means nothing before so many operations have ended.
SMALLEST_SAMPLE = 10


class _NeedsNewerVersion(Exception):
    """This version of the code does not know a kind, or a payload, of the run."""


def advance_runs() -> float:
    """Make one step of each run that goes on. Return the seconds after which one needs the next.

    A step that fails is made again in the next round. If the cause is not the database, the run
    pauses.
    """
    deadline, wait = time.monotonic() + SECONDS, math.inf
    for id, action in _active_runs().order_by("advanced_at").values_list("pk", "action")[:100]:
        if time.monotonic() > deadline:
            break
        if advance_run(id, action):
            wait = HURRIED
    return wait


def has_active_runs() -> bool:
    """Whether :func:`advance_runs` has anything to do. Asking costs far less."""
    return finds_any(_active_runs)


def _active_runs() -> QuerySet[ReplayRun]:
    has_left = Q(in_progress__gt=0, advanced_at__lt=Now() - timedelta(seconds=REST))
    return ReplayRun.objects.filter(Q(state=RunState.RUNNING) | has_left | holds.GOES_ON_BY_ITSELF)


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
        running = ReplayRun.objects.filter(pk=id, state=RunState.RUNNING)
        paused = stored.state_column(action, RunState.PAUSED)
        running.update(**paused, pause_reason=unexpected(error))
    crash_point("run.committed")
    return is_hurried


def advance_for(run: ReplayRun, seconds: float) -> None:
    """Make the first steps of a run that must not wait for a dispatcher's next round."""
    deadline, is_hurried = time.monotonic() + seconds, True
    while is_hurried and (run.waiting or not run.collected) and time.monotonic() < deadline:
        is_hurried = advance_run(run.pk, run.action)
        run.refresh_from_db()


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
    is_quick = not ACTIONS[run.action].is_paced or run.rate * conf.SEKALI_DISPATCH_INTERVAL > QUEUED
    return is_quick and before != (run.waiting, run.in_progress, run.next_operation)


def _advance(run: ReplayRun, now: datetime) -> None:
    progress = follow(run)
    run.in_progress = progress.open
    run.succeeded += progress.ended[ItemState.SUCCEEDED]
    # A call that has yet to run proves nothing to the canary and the failure limit.
    run.succeeded_before += progress.scheduled
    run.failed += progress.ended[ItemState.FAILED]
    run.skipped += progress.ended[ItemState.SKIPPED]
    holds.end_wait(run)
    if run.state != RunState.RUNNING:
        return
    action = ACTIONS[run.action](stored.selection_of(run))
    if not run.collected and action.selection.letters:
        # Letters do not arrive in the order of their calls, so the run needs all before it acts.
        plan.collect(run, action, COLLECTED_AT_ONCE, math.inf)
        return
    if not run.collected:
        _collect_calls(run, action)
    if run.collected and run.waiting == run.in_progress == 0:
        run.state, run.finished_at = RunState.DONE, now
    elif run.starts_at <= now and not action.is_paced:
        _apply_without_pace(run, action)
    elif run.starts_at <= now:
        seconds = (now - max(run.advanced_at, run.starts_at)).total_seconds()
        run.tokens = refilled(run.tokens, run.rate, seconds)
        if _too_many_fail(run):
            succeeded, failed = _recent(run)
            _pause(run, f"{failed} of {succeeded + failed} {action.failures}.")
        else:
            queue = max(QUEUED, 2 * progress.begun) - progress.queued
            is_fresh = (now - run.advanced_at).total_seconds() < NEWER_VERSION
            has_waited = _skipped_at.get(run.pk) == run.advanced_at
            if _apply_at_pace(run, action, queue, is_fresh=is_fresh and not has_waited):
                _skipped_at[run.pk] = now


def _collect_calls(run: ReplayRun, action: Action) -> None:
    """Only a process that knows a kind can name its arguments, and tell which are hidden."""
    calls = action.selection.calls
    for kind in calls.kinds if calls.where else ():
        if registry.find(kind) is None:
            raise _NeedsNewerVersion(kind)
    deadline = time.monotonic() + SECONDS / 2
    while not run.collected and time.monotonic() < deadline:
        plan.collect(run, action, CALLS_AT_ONCE, deadline)


def _recent(run: ReplayRun) -> tuple[int, int]:
    """How many have succeeded and failed since the start or the last resume."""
    return run.succeeded - run.succeeded_before, run.failed - run.failed_before


def shortfall(run: ReplayRun) -> str:
    """A sentence for people if the run does less than its rate or its count says; or nothing."""
    if holds.goes_on_by_itself(run):
        end = "that pause ends" if stored.awaited_kind(run) else "the breaker allows calls again"
        return f"The run goes on by itself when {end}."
    if run.action == BulkAction.RUN_AGAIN and run.finished_at:
        count = run.items.filter(state=ItemState.SUCCEEDED, note=SCHEDULED).count()
        return f"Scheduled again for later, and counted as succeeded: {count:,}." if count else ""
    if run.action == BulkAction.CANCEL:
        cancelled = Operation.objects.filter(stored.has_succeeded_in(run))
        asked = cancelled.filter(UNFINISHED, cancel_requested=True)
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


def _apply_without_pace(run: ReplayRun, action: Action) -> None:
    """Act on as many items as the time allows. One that keeps waiting holds up no other."""
    deadline, after = time.monotonic() + SECONDS / 2, -1
    while items := stored.read_items(run, ItemState.WAITING, CANCELLED_AT_ONCE, after=after):
        _apply(run, action, items)
        after = items[-1].seq
        if time.monotonic() > deadline:
            return


def _apply_at_pace(run: ReplayRun, action: Action, queue: int, *, is_fresh: bool) -> bool:
    """Act on as many items as the pace allows, or pause the run if something holds it up.

    An item that starts no operation costs little, so more of them follow.

    :param queue: how many operations the run may add to the queue
    :param is_fresh: a dispatcher of another version may have made a step of this run lately
    :returns: whether some of the items were for another version of the code
    :raises _NeedsNewerVersion: the run is fresh, and this step is for another version of the code
    """
    deadline = time.monotonic() + SECONDS / 2
    waiting, most = run.waiting, _started(run) + queue
    has_met_newer = False
    while run.waiting and run.state == RunState.RUNNING and time.monotonic() < deadline:
        room = _room(run, most - _started(run))
        limit = min(int(run.tokens), DECIDED_AT_ONCE, room)
        items = stored.read_items(run, ItemState.WAITING, max(1, limit))
        if not items:
            run.waiting = 0  # They have been pruned.
            break
        # A run without room waits for what is in progress, so that can hold it up too.
        awaited = [] if room else stored.read_items(run, ItemState.IN_PROGRESS, WINDOW)
        hold = next(holds.reasons(action.started_kinds(items + awaited)), "")
        if hold:
            _pause(run, hold)
        if hold or not limit:
            break
        newer = _newer_kind(action.needing_their_kind(items))
        if newer and is_fresh:
            if run.waiting == waiting:
                raise _NeedsNewerVersion(newer)
            break  # What is decided stays so. The next step begins with these items.
        has_met_newer |= bool(newer)
        run.tokens -= _apply(run, action, items)
    return has_met_newer


def _apply(run: ReplayRun, action: Action, items: list[Item]) -> int:
    """Apply the action to waiting items, and store their states. Return on how many it acted."""
    reasons = action.why_not(items)
    for item in items:
        item.skip(reasons.get(item.id, ""))
    author = Author(run.author_name, run.author_id, run.pk)
    refusal = action.apply([item for item in items if item.is_waiting], author, run.reason)
    if refusal:
        _pause(run, refusal)
    decided = [item for item in items if not item.is_waiting]
    stored.save_items(decided)
    states = Counter(item.state for item in decided)
    run.waiting -= len(decided)
    run.in_progress += states[ItemState.IN_PROGRESS]
    run.succeeded += states[ItemState.SUCCEEDED]
    run.skipped += states[ItemState.SKIPPED]
    return len(decided) - states[ItemState.SKIPPED]


def _newer_kind(items: Iterable[Item]) -> str:
    """The kind of an item that only a newer version knows or can read; empty if there is none."""
    for item in items:
        kind = registry.find(item.kind)
        if item.kind and (kind is None or item.payload_revision > kind.payload_revision):
            return item.kind
    return ""


def _pause(run: ReplayRun, reason: str) -> None:
    run.state, run.pause_reason = RunState.PAUSED, reason
    log.warning("replay_run_paused", extra={"run": run.pk, "reason": reason})
