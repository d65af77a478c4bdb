"""Controls of a kind: operators refuse, pause or limit it while everything runs.

A change takes effect when it is committed: the statements that accept, claim and enqueue
operations read the control themselves. No process keeps a copy.
"""

from dataclasses import asdict, dataclass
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
#: Operations that one statement puts back in line.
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
        KindControl.objects.bulk_create([KindControl(kind=kind_name)], ignore_conflicts=True)
        row = KindControl.objects.select_for_update().get(kind=kind_name)
        before = control_of(row)
        after = Control(**{**asdict(before), **values})
        check_limits(rate=after.rate, max_running=after.max_running)
        if after != before:
            KindControl.objects.filter(pk=row.pk).update(
                **asdict(after), tokens=0, refilled_at=Now()
            )
        audit.record(
            author,
            "kind.control",
            kind_name,
            reason=reason,
            before=asdict(before),
            after=asdict(after),
        )
    if after != before and (before.held or after.held):
        # Workers decide anew what to park.
        while outbox.requeue(kind_name, BATCH) == BATCH:
            pass
    return after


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
