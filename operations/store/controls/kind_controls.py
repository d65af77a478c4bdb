"""Lets operators switch off, pause or limit a task or operation at run time.

These settings are in a *control*, a row of ``KindControl``. A change takes effect when it is
committed, because the SQL statements that accept, claim and enqueue calls read the control
themselves. No process keeps a copy.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import asdict, dataclass
from typing import Any

from operations.definitions import registry
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.models import KindControl, Pause
from operations.store.controls import audit, kind_names, pause_backlog, pause_set, worker_tasks
from operations.store.controls.audit import Author
from operations.store.controls.pause_set import PauseSet, key_of
from operations.store.database import execute, fetch_all, read_committed
from operations.store.waiting import outbox

#: The bounds of a rate limit, in calls per second. To start no calls, an operator uses a pause.
MIN_RATE, MAX_RATE = 0.001, 1_000_000
#: Bounds of a concurrency limit.
MIN_RUNNING, MAX_RUNNING = 1, 1_000_000
#: How many calls one statement requeues after a control has changed.
BATCH = 5_000


@dataclass(frozen=True)
class Control:
    """The settings with which operators control a task or operation.

    :param accepting: new calls are accepted
    :param paused: no call is started, but running calls continue
    :param rate: the most calls to start per second, or None for no limit
    :param max_running: the most calls that run at once, or None for no limit
    """

    accepting: bool = True
    paused: bool = False
    rate: float | None = None
    max_running: int | None = None

    @property
    def held(self) -> bool:
        """Whether the task or operation is paused or limited."""
        return self.paused or self.rate is not None or self.max_running is not None


def change(kind_name: str, author: Author, reason: str, **values: Any) -> Control:
    """Set a control's ``accepting``, ``paused``, ``rate`` or ``max_running``, and log the change.

    ``paused`` starts or ends a pause that is named after the task or operation. Another pause may
    still apply after ``paused=False``.

    :param reason: the reason for the audit log, which must not be empty
    :returns: the control after the change
    :raises UnknownKind: neither this process nor a worker knows ``kind_name``
    :raises ValueError: a limit is out of bounds, or the reason is empty
    """
    if not worker_tasks.is_only_on_workers(kind_name):
        registry.get(kind_name)
    paused = values.pop("paused", None)
    names = [kind_name] if paused is None else pause_set.kinds_like(kind_name) or [kind_name]
    with changing(names, author, reason) as pauses:
        row, own = pauses.rows[kind_name], [kind_names.as_word(kind_name)]
        if paused:
            pause = pauses.hold(key_of(own), own, names)
            pause.paused_until, pause.reason = None, reason.strip()
        elif paused is not None:
            pauses.resume(key_of(own), names)
        if "rate" in values and row.resumed_at:
            pauses.lift(kind_name)
            row.resumed_at = None
        for name, value in values.items():
            setattr(row, KindControl._meta.get_field(name).name, value)
        check_limits(rate=row.rate, max_running=row.max_running)
    return control_of(row)


@contextmanager
def changing(names: Collection[str], author: Author, reason: str) -> Iterator[PauseSet]:
    """Let the block change the pauses and the named controls, then save and log the results.

    One pause may affect any control, so an advisory lock lets only one such block run at a time.
    The rows are locked too, because the dispatcher writes other columns of them.

    :raises ValueError: the reason is empty
    """
    with read_committed():
        execute("SELECT pg_advisory_xact_lock(hashtext('sekali.pauses'))", {})
        pauses = PauseSet(_locked(names), Pause.objects.order_by("pk"))
        before = {name: copy(row) for name, row in pauses.rows.items()}
        yield pauses
        waiting = _release_waiting_calls(pauses)
        for row in _locked(waiting):
            if row.kind not in before:
                pauses.rows[row.kind], before[row.kind] = row, copy(row)
        for name, row in pauses.rows.items():
            pauses.sum_up(row)
            if name in waiting:
                row.held_at = pauses.now  # ``backlog`` counts the wait for a worker from now
            _save(row, before[name], author, reason, is_named=name in names)
        needed = pauses.to_store()
        for pause in needed:
            pause.save()
        Pause.objects.exclude(key__in=[pause.key for pause in needed]).delete()
    for name, row in pauses.rows.items():
        old, new = control_of(before[name]), control_of(row)
        if name in waiting or (new != old and (old.held or new.held)):
            # Requeue the waiting calls in batches, so that the new limits apply to them.
            while outbox.requeue(name, BATCH) == BATCH:
                pass


def _locked(names: Collection[str]) -> list[KindControl]:
    missing = [KindControl(kind=name) for name in sorted(names)]
    KindControl.objects.bulk_create(missing, ignore_conflicts=True)
    return list(pause_set.controls(*names).select_for_update())


def _release_waiting_calls(pauses: PauseSet) -> set[str]:
    """Apply an ended pause's resume rate to the tasks that the pause held indirectly.

    An example is a task with calls in a paused queue. Add those tasks to ``pauses.released``, and
    return their names.
    """
    waiting = pause_backlog.kinds_waiting_for(pauses.released)
    for pause in pauses.pauses.values():
        pauses.slow(pause, [kind for name in pause.slows for kind in waiting.get(name, ())])
        pause.slows = [name for name in pause.slows if not name.startswith(QUEUE_CONTROL)]
    kinds = set().union(*waiting.values())
    pauses.released |= kinds
    return kinds


def _save(row: KindControl, old: KindControl, by: Author, reason: str, *, is_named: bool) -> None:
    before, after = _logged(old), _logged(row)
    if vars(row) | {"_state": None} != vars(old) | {"_state": None}:
        row.save()
    if is_named or after != before:
        audit.record(by, "kind.control", row.kind, reason=reason, before=before, after=after)


def _logged(row: KindControl) -> dict[str, Any]:
    until = row.paused_until and row.paused_until.isoformat()
    ending = {"paused_until": until, "resume_rate": row.resume_rate}
    return asdict(control_of(row)) | {name: value for name, value in ending.items() if value}


def create_missing_rows() -> None:
    """Give every known task and operation a control, so that the admin can list it."""
    names = [*(kind.name for kind in registry.kinds()), *worker_tasks.kinds()]
    KindControl.objects.bulk_create(
        [KindControl(kind=name) for name in names], ignore_conflicts=True
    )


def held_kinds() -> dict[str, Control]:
    """Return the controls of all paused or limited tasks and operations, with one query."""
    held = """
    SELECT kind, accepting, paused, rate, max_running FROM operations_kindcontrol
    WHERE paused OR rate IS NOT NULL OR max_running IS NOT NULL
    """
    return {row.pop("kind"): Control(**row) for row in fetch_all(held, {}, prepared=True)}


def control_of(row: KindControl) -> Control:
    """Return the fields of a control's row that operators set."""
    return Control(row.accepting, row.paused, row.rate, row.max_running)


def problem_with_rate(rate: float | None) -> str:
    """Return why an operator's rate is out of bounds or NaN, or ``""`` if the rate is valid."""
    if rate is None or MIN_RATE <= rate <= MAX_RATE:
        return ""
    return f"The rate must be at least {MIN_RATE} and at most {MAX_RATE} attempts a second."


def check_limits(*, rate: float | None, max_running: int | None) -> None:
    """Check a rate limit and a concurrency limit.

    :raises ValueError: one of them is out of bounds
    """
    if problem := problem_with_rate(rate):
        raise ValueError(f"{problem} To start none, pause the task.")
    if max_running is not None and not MIN_RUNNING <= max_running <= MAX_RUNNING:
        raise ValueError(
            f"The concurrency limit must be at least {MIN_RUNNING} and at most {MAX_RUNNING}."
        )
