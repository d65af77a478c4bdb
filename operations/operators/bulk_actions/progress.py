"""Carries out bulk actions (``ReplayRun``), one small step in each round of the dispatcher.

A bulk action has an *item* for each selected call or dead letter. A step collects items, counts the
calls that have ended, and applies the action to the next items. Each step is one short transaction
that locks the bulk action's row. If the process dies, the step is therefore done wholly or not at
all, and no item is handled twice or forgotten.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from django.db import InterfaceError, OperationalError, transaction
from django.db.models import Q, QuerySet
from django.db.models.functions import Now

from operations.definitions import registry
from operations.definitions.rate import refilled
from operations.formats.choices import BulkAction, ItemState, RunAction, RunState
from operations.models import Operation, ReplayRun
from operations.models.run_state_field import stored_state
from operations.observability import logs
from operations.observability.crashpoints import crash_point
from operations.operators.bulk_actions import holds, plan, stored
from operations.operators.bulk_actions.actions import ACTIONS, Action, unexpected
from operations.operators.bulk_actions.followed_operations import follow
from operations.operators.bulk_actions.pause_causes import Cause
from operations.operators.bulk_actions.query import Item
from operations.running.dispatch import helper_threads
from operations.store.controls.audit import Author
from operations.store.controls.operation_conditions import UNFINISHED
from operations.store.database import finds_any
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The seconds that one dispatcher round may spend on bulk actions. The rest wait for the next
#: round.
SECONDS = 0.5
#: The shorter interval between steps, in seconds, for a bulk cancel or a bulk action with a high
#: rate.
HURRIED = 0.1
#: Seconds between two checks of the calls that a paused or cancelled bulk action still has in
#: progress.
REST = 5
#: How many dead letters, and how many calls, one scan adds to a bulk action. The limit for calls is
#: lower because their scan reads payloads.
COLLECTED_AT_ONCE = 10_000
CALLS_AT_ONCE = 1_000
#: How many items are handled at once by an action with a rate, and by a cancel, which has none.
DECIDED_AT_ONCE = 100
CANCELLED_AT_ONCE = 500
#: How many calls that one bulk action has started may be pending or running at the same time.
WINDOW = 200
#: How many of a bulk action's calls may wait in the queue, where they delay new calls. If workers
#: are quick, the limit rises to twice the number of calls that they have begun since the last step.
QUEUED = 10
#: If items need newer code, as during a deploy, a dispatcher leaves the bulk action to a newer
#: dispatcher. After this many seconds without a step, it skips those items instead.
NEWER_VERSION = 30
#: For each bulk action, the time of the last step in which this process skipped items that need
#: newer code. Unless another dispatcher has made a step since, this process doesn't wait again.
_skipped_at: dict[int, datetime] = {}
#: A bulk action pauses for too many failures only once this many of its calls have ended. If its
#: trial batch (``canary``) is smaller, that size applies instead.
SMALLEST_SAMPLE = 10
#: After this time, a bulk action explains that it is still waiting for its first calls.
SLOW_START = timedelta(minutes=1)


class _NeedsNewerVersion(Exception):
    """This process doesn't know a task, operation or payload revision in the bulk action."""


def advance_due() -> float:
    """Call :func:`advance_runs` for the dispatcher, which must not wait for other servers."""
    if not has_active_runs():
        return math.inf
    return helper_threads.run("the servers of bulk actions", advance_runs) or math.inf


def advance_runs() -> float:
    """Make one step of each active bulk action. Return the seconds until the next is needed.

    The result is infinite if the next regular round will do. After a database error, the step is
    tried again in the next round. Any other error pauses the bulk action.
    """
    deadline, wait = time.monotonic() + SECONDS, math.inf
    for id, action in _active_runs().order_by("advanced_at").values_list("pk", "action")[:100]:
        if time.monotonic() > deadline:
            break
        if advance_run(id, action):
            wait = HURRIED
    return wait


def has_active_runs() -> bool:
    """Return whether :func:`advance_runs` has anything to do, at a much lower cost."""
    return finds_any(_active_runs)


def _active_runs() -> QuerySet[ReplayRun]:
    has_left = Q(in_progress__gt=0, advanced_at__lt=Now() - timedelta(seconds=REST))
    return ReplayRun.objects.filter(Q(state=RunState.RUNNING) | has_left | holds.GOES_ON_BY_ITSELF)


def advance_run(id: int, action: str) -> bool:
    """Make one step of a bulk action, unless another process is making one.

    :returns: whether the next step should follow sooner than usual
    """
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
        paused = stored_state(action, RunState.PAUSED)
        running.update(state=paused, **Cause(unexpected(error)).columns())
    crash_point("run.committed")
    return is_hurried


def advance_for(run: ReplayRun, seconds: float) -> None:
    """Advance a new bulk action for up to ``seconds``, without waiting for the dispatcher."""
    deadline, is_hurried = time.monotonic() + seconds, True
    while is_hurried and (run.waiting or not run.collected) and time.monotonic() < deadline:
        is_hurried = advance_run(run.pk, run.action)
        run.refresh_from_db()


def _make_step(id: int) -> bool:
    # Skip a locked row, which means that another process is working on this bulk action.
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
    for state, count in progress.ended.items():
        setattr(run, state, getattr(run, state) + count)
    holds.end_wait(run)
    if run.state != RunState.RUNNING:
        return
    action = ACTIONS[run.action](stored.selection_of(run))
    if not run.collected and action.selection.letters:
        # Collect all dead letters before acting on any. They are handled in the order of their
        # calls, which differs from the order in which they were created.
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
        if why := _bad_results(run, action):
            _pause(run, Cause(why))
        else:
            queue = max(QUEUED, 2 * progress.begun) - progress.queued
            is_fresh = (now - run.advanced_at).total_seconds() < NEWER_VERSION
            has_waited = _skipped_at.get(run.pk) == run.advanced_at
            if _apply_at_pace(run, action, queue, is_fresh=is_fresh and not has_waited):
                _skipped_at[run.pk] = now


def _collect_calls(run: ReplayRun, action: Action) -> None:
    """Collect calls for the bulk action until all are found or the step's time is up.

    A filter by argument requires this process to know each task and operation, in order to name the
    arguments and tell which are hidden.
    """
    calls = action.selection.calls
    for kind in calls.kinds if calls.where else ():
        if registry.find(kind) is None:
            raise _NeedsNewerVersion(kind)
    deadline = time.monotonic() + SECONDS / 2
    while not run.collected and time.monotonic() < deadline:
        plan.collect(run, action, CALLS_AT_ONCE, deadline)


def recent(run: ReplayRun) -> tuple[int, int, int]:
    """Count the succeeded, refused and failed items since the start or the last resume."""
    succeeded, refused = run.succeeded - run.succeeded_before, run.refused - run.refused_before
    return succeeded, refused, run.failed - run.failed_before


def shortfall(run: ReplayRun, *, noun: str = "run") -> str:
    """Return a note on a bulk action's progress for the operator, or ``""``.

    The note says why the bulk action is waiting or slow, or how many of the calls that it has
    cancelled have yet to end.

    :param noun: the note's word for a bulk action.
    """
    if holds.goes_on_by_itself(run):
        end = "that pause ends" if stored.awaited_kind(run) else "the breaker allows calls again"
        return f"The {noun} goes on by itself when {end}."
    if run.action == BulkAction.CANCEL:
        cancelled = Operation.objects.filter(stored.has_succeeded_in(run))
        asked = cancelled.filter(UNFINISHED, cancel_requested=True)
        count = asked.count() if run.finished_at else 0
        return f"{count:,} had started, and have yet to end in a worker." if count else ""
    if run.state != RunState.RUNNING or not run.waiting:
        return ""
    is_under_way = sum(recent(run)) >= max(1, run.canary)
    is_slow = run.advanced_at - run.starts_at > SLOW_START
    if not is_under_way and is_slow and run.in_progress and not _room(run, QUEUED):
        return (
            "The rest wait until the first calls have ended. Check whether those calls are "
            "waiting for a worker, a rate or their start time."
        )
    if is_under_way and run.tokens >= max(1, 0.9 * run.rate):
        return (
            f"It cannot keep its rate of {run.rate:g} a second. A {noun} goes no faster than the "
            "workers end its calls, and gives way to other work."
        )
    return ""


def _bad_results(run: ReplayRun, action: Action) -> str:
    """Return why the recent results must pause the bulk action, or ``""``."""
    succeeded, refused, failed = recent(run)
    ended = succeeded + refused + failed
    sample = min(SMALLEST_SAMPLE, run.canary or SMALLEST_SAMPLE)
    if ended >= sample and failed > run.failure_limit * ended:
        return f"{failed} of {ended} {action.failures}."
    if ended >= run.canary > 0 and refused and not succeeded:
        return f"{refused} of {ended} calls were refused, and none has succeeded."
    return ""


def _room(run: ReplayRun, queue: int) -> int:
    """Return how many more calls the bulk action may start before earlier ones have ended.

    :param queue: how many calls it may add to the queue
    """
    room = min(WINDOW - run.in_progress, queue)
    ended = sum(recent(run))
    if ended < run.canary:
        room = min(room, run.canary - ended - run.in_progress)
    return max(0, room)


def _started(run: ReplayRun) -> int:
    """Return how many calls the bulk action has started. A discard starts only compensations."""
    ended = run.succeeded + run.refused + run.postponed
    return run.in_progress + (ended if run.action != RunAction.DISCARD else 0)


def _apply_without_pace(run: ReplayRun, action: Action) -> None:
    """Act on as many items as the time allows, passing over any item that has to keep waiting."""
    deadline, after = time.monotonic() + SECONDS / 2, -1
    while items := stored.read_items(run, ItemState.WAITING, CANCELLED_AT_ONCE, after=after):
        _apply(run, action, items)
        after = items[-1].seq
        if time.monotonic() > deadline:
            return


def _apply_at_pace(run: ReplayRun, action: Action, queue: int, *, is_fresh: bool) -> bool:
    """Act on as many items as the rate allows, or pause the bulk action if calls can't run.

    An item that starts no call takes no room in the queue, so further items follow.

    :param queue: how many calls the bulk action may add to the queue
    :param is_fresh: a dispatcher with newer code may have made a step of this bulk action lately
    :returns: whether some of the handled items needed newer code
    :raises _NeedsNewerVersion: ``is_fresh`` is true, and the first items need newer code
    """
    deadline = time.monotonic() + SECONDS / 2
    waiting, most = run.waiting, _started(run) + queue
    has_met_newer = False
    while run.waiting and run.state == RunState.RUNNING and time.monotonic() < deadline:
        room = _room(run, most - _started(run))
        limit = min(int(run.tokens), DECIDED_AT_ONCE, room)
        items = stored.read_items(run, ItemState.WAITING, max(1, limit))
        if not items:
            run.waiting = 0  # the remaining items have been pruned
            break
        # Without room, the bulk action waits for its calls in progress. So also check whether a
        # pause or an outage holds those calls.
        awaited = [] if room else stored.read_items(run, ItemState.IN_PROGRESS, WINDOW)
        hold = next(holds.reasons(action.started_kinds(items + awaited)), None)
        if hold:
            _pause(run, hold)
        if hold or not limit:
            break
        newer = _newer_kind(action.needing_their_kind(items))
        if newer and is_fresh:
            if run.waiting == waiting:
                raise _NeedsNewerVersion(newer)
            break  # keep the work done so far; the next step begins with these items
        has_met_newer |= bool(newer)
        run.tokens -= _apply(run, action, items)
    return has_met_newer


def _apply(run: ReplayRun, action: Action, items: list[Item]) -> int:
    """Apply the action to the items and save their states. Return how many it has acted on."""
    reasons = action.why_not(items)
    for item in items:
        item.skip(reasons.get(item.id, ""))
    author = Author(run.author_name, run.author_id, run.pk)
    refusal = action.apply([item for item in items if item.is_waiting], author, run.reason)
    if refusal:
        _pause(run, Cause(refusal))
    decided = [item for item in items if not item.is_waiting]
    stored.save_items(decided)
    states = Counter(item.state for item in decided)
    run.waiting -= len(decided)
    run.in_progress += states[ItemState.IN_PROGRESS]
    run.succeeded += states[ItemState.SUCCEEDED]
    run.skipped += states[ItemState.SKIPPED]
    return len(decided) - states[ItemState.SKIPPED]


def _newer_kind(items: Iterable[Item]) -> str:
    """Return the first task or operation among the items that needs newer code, or ``""``."""
    for item in items:
        kind = registry.find(item.kind)
        if item.kind and (kind is None or item.payload_revision > kind.payload_revision):
            return item.kind
    return ""


def _pause(run: ReplayRun, cause: Cause) -> None:
    run.state, run.pause_reason, run.pause_cause = RunState.PAUSED, cause.sentence, cause._asdict()
    log.warning("replay_run_paused", extra={"run": run.pk, "reason": cause.sentence})
