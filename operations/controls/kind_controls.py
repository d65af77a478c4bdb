"""Controls of a kind: operators refuse, pause or limit it while everything runs.

A change takes effect when it is committed: the statements that accept, claim and enqueue
operations read the control themselves. No process keeps a copy.
"""

import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from django.db import transaction
from django.db.models.functions import Now

from operations.controls import audit
from operations.controls.audit import Author
from operations.database import fetch_all
from operations.kinds import registry
from operations.models import KindControl
from operations.states import outbox

#: Bounds of a rate limit, in operations a second. To start none, an operator pauses the kind.
MIN_RATE, MAX_RATE = 0.001, 1_000_000
#: Bounds of a concurrency limit.
MIN_RUNNING, MAX_RUNNING = 1, 1_000_000
#: Operations that one statement makes ready again.
BATCH = 5_000


@dataclass(frozen=True)
class Control:
    """How operators control a kind.

    :param accepting: new operations are accepted
    :param paused: no operation is started; running ones continue
    :param rate: operations started in a second, at most; None: no limit
    :param max_running: operations that run at once, at most; None: no limit
    """

    accepting: bool = True
    paused: bool = False
    rate: float | None = None
    max_running: int | None = None

    @property
    def held(self) -> bool:
        """Whether the kind is paused or limited."""
        return self.paused or self.rate is not None or self.max_running is not None


def change(kind_name: str, author: Author, reason: str, **values: Any) -> Control:
    """Set ``accepting``, ``paused``, ``rate`` or ``max_running`` of a kind, and log the change.

    :param reason: why; not empty
    :returns: the control after the change
    :raises UnknownKind: the kind is not registered in this process
    :raises ValueError: a limit is out of bounds, or the reason is empty
    """
    registry.get(kind_name)
    with transaction.atomic():
        (row,) = lock([kind_name])
        before = control_of(row)
        apply(row, author, reason, **values)
    after = control_of(row)
    if after != before and (before.held or after.held):
        requeue([kind_name])
    return after


def lock(names: Iterable[str]) -> list[KindControl]:
    """In a transaction: lock the controls with these names, and create those that are missing."""
    ordered = sorted(names)
    KindControl.objects.bulk_create([KindControl(kind=n) for n in ordered], ignore_conflicts=True)
    return list(KindControl.objects.select_for_update().filter(kind__in=ordered).order_by("kind"))


def apply(row: KindControl, author: Author, reason: str, **values: Any) -> None:
    """Change a locked control, and log the change. ``controls.pauses`` explains how a pause ends.

    :raises ValueError: a limit is out of bounds, or the reason is empty
    """
    before = _logged(row)
    is_new_pause = values.get("paused") or "resume_rate" in values
    if is_new_pause or ("rate" in values and row.resumed_at):
        _forget_pause(row)
    for name, value in values.items():
        setattr(row, KindControl._meta.get_field(name).name, value)
    check_limits(rate=row.rate, max_running=row.max_running)
    if not (row.paused or row.resumed_at):
        _end_pause(row)
    if _logged(row) != before:
        row.tokens, row.refilled_at = 0, Now()
    row.save()
    audit.record(author, "kind.control", row.kind, reason=reason, before=before, after=_logged(row))


def _end_pause(row: KindControl) -> None:
    """Put its rate in force, unless it has none or the usual one is lower."""
    if row.resume_rate and not row.queue and row.resume_rate < (row.rate or math.inf):
        row.usual_rate, row.rate = row.rate, row.resume_rate
        row.paused_until, row.resumed_at = None, now()
    else:
        _forget_pause(row)


def _forget_pause(row: KindControl) -> None:
    if row.resumed_at:
        row.rate = row.usual_rate
    row.paused_until = row.resume_rate = row.resumed_at = row.usual_rate = None
    row.pause_name = ""


def _logged(row: KindControl) -> dict[str, Any]:
    until = row.paused_until and row.paused_until.isoformat()
    ending = {"paused_until": until, "resume_rate": row.resume_rate}
    return asdict(control_of(row)) | {name: value for name, value in ending.items() if value}


def now() -> datetime:
    """The time of the database, in the form of a control's own times. A control must exist."""
    moment: datetime = KindControl.objects.values_list(Now(), flat=True)[0]
    return moment


def requeue(kind_names: Iterable[str]) -> None:
    """After a commit that has paused, limited or freed these kinds, workers decide anew."""
    for name in kind_names:
        while outbox.requeue(name, BATCH) == BATCH:
            pass


def create_missing_rows() -> None:
    """Give every registered kind a row, so that the admin can list it."""
    KindControl.objects.bulk_create(
        [KindControl(kind=kind.name) for kind in registry.kinds()], ignore_conflicts=True
    )


def held_kinds() -> dict[str, Control]:
    """The kinds that are paused or limited, with their controls. One query."""
    held = """
    SELECT kind, accepting, paused, rate, max_running FROM operations_kindcontrol
    WHERE paused OR rate IS NOT NULL OR max_running IS NOT NULL
    """
    return {row.pop("kind"): Control(**row) for row in fetch_all(held, {}, prepared=True)}


def control_of(row: KindControl) -> Control:
    """The part of a row that operators set."""
    return Control(row.accepting, row.paused, row.rate, row.max_running)


def check_limits(*, rate: float | None, max_running: int | None) -> None:
    """Check a rate limit and a concurrency limit.

    :raises ValueError: one of them is out of bounds
    """
    # "not (a <= x <= b)" also refuses NaN, which "x < a or x > b" would accept.
    if rate is not None and not MIN_RATE <= rate <= MAX_RATE:
        raise ValueError(
            f"The rate must be at least {MIN_RATE} and at most {MAX_RATE} operations a second. "
            "To start none, pause the kind."
        )
    if max_running is not None and not MIN_RUNNING <= max_running <= MAX_RUNNING:
        raise ValueError(
            f"The concurrency limit must be at least {MIN_RUNNING} and at most {MAX_RUNNING}."
        )
