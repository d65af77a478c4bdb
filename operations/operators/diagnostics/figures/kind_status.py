"""The status of each task and operation: what operators have set, and its backlog."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from operations.definitions import Kind, registry
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.store.controls import (
    backlog,
    backlog_routes,
    kind_names,
    pauses,
    worker_tasks,
    workers,
)
from operations.store.controls.pause_set import PauseSet
from operations.store.database import Row, fetch_all
from operations.store.shared_sql import RUNNING


@dataclass(frozen=True)
class KindStatus:
    """A task or operation, with its controls and the counts of its open calls.

    :param pending: pending calls, without those that are scheduled for later or sleeping
    :param ready: pending calls that wait for no retry, deferral or decision
    :param startable: pending calls that more workers would start
    :param held: how many of the other pending calls wait for each of ``wait_reasons.LABELS``
    :param blocked: pending calls that wait behind a dead call until an operator decides
    :param oldest: the longest time that a call has been due without ever starting, in seconds.
        Blocked calls don't count
    :param worker_wait: the longest time for which a call has been startable, in seconds
    :param shedding: too many calls wait, so new ones are rejected, at least from the owners who
        have the most waiting
    :param paused_by: the names of the pauses that hold the task, or a queue to which its calls go
    :param throttled: due calls that wait for the rate of their key, and that ``pending`` leaves
        out. With ``order="fifo"``, such calls count as ``pending`` and ``held`` instead
    :param declared_rate: the rate in the code, such as "3/h for each key". An operator's ``rate``
        applies in addition
    """

    kind: str
    queue: str
    critical: bool
    accepting: bool = True
    paused: bool = False
    rate: float | None = None
    max_running: int | None = None
    pending: int = 0
    ready: int = 0
    blocked: int = 0
    running: int = 0
    oldest: float = 0.0
    shedding: bool = False
    held: dict[str, int] = field(default_factory=dict, hash=False)
    paused_until: datetime | None = None
    resume_rate: float | None = None
    startable: int = 0
    worker_wait: float = 0.0
    paused_by: list[str] = field(default_factory=list, compare=False)
    throttled: int = 0
    declared_rate: str = field(default="", compare=False)

    @property
    def why_held(self) -> str:
        return backlog.describe(self.held)

    @property
    def throttled_by(self) -> str:
        """What the ``throttled`` calls wait for. With ``per``, a breaker may hold their key."""
        if (kind := registry.find(self.kind)) and kind.has_per:
            return "dependency or its rate" if kind.rate else "dependency"
        return "rate_key"

    @property
    def rate_warning(self) -> str:
        """A warning for an operator who may expect a limit to replace the declared rate, or ""."""
        if not (self.rate and self.declared_rate):
            return ""
        return (
            f"{kind_names.label(self.kind)} declares the rate {self.declared_rate}, which still "
            "applies. A limit cannot raise that rate."
        )

    @property
    def is_untouched(self) -> bool:
        """Whether no call is due or running, and no operator has restricted the task."""
        return self == KindStatus(self.kind, self.queue, self.critical)

    @property
    def is_listed(self) -> bool:
        """False for a built-in task that is untouched."""
        return not (kind_names.is_built_in(self.kind) and self.is_untouched)


class _Known(NamedTuple):
    """The declared values that a status needs. The defaults suit a task that only workers have."""

    name: str
    queue: str
    critical: bool = False
    is_task: bool = True
    rate: str = ""


_CONTROLS = """
SELECT kind, accepting, paused, rate, max_running, paused_until, resume_rate,
    shed_until > statement_timestamp() AS shedding
FROM operations_kindcontrol
"""
_STORED = f"""
SELECT * FROM (
    SELECT kind, count(*) AS running FROM operations_operation WHERE {RUNNING} GROUP BY kind
) AS running FULL JOIN ({_CONTROLS}) AS control USING (kind) FULL JOIN (
    SELECT kind, count(*) FILTER (WHERE asleep) AS throttled FROM operations_operation
    WHERE throttled AND finished_at IS NULL GROUP BY kind
) AS waiting USING (kind)
"""


def list_kinds() -> list[KindStatus]:
    """Return the status of each registered task and operation, then of those only workers have."""
    groups, queues = defaultdict(list), defaultdict(set)
    for group in backlog.count():
        groups[group.kind].append(group)
        queues[group.kind].add(workers.place_of(group.kind, group.queue)[1])
    return _statuses(_known(), _STORED, groups, queues)


def named(names: Collection[str]) -> list[KindStatus]:
    """Return the statuses of these tasks and operations, without counting the others' backlog."""
    with backlog.counting_only(names):
        return [kind for kind in list_kinds() if kind.kind in names]


def controls_of(names: Collection[str]) -> list[KindStatus]:
    """Return statuses that have only the controls and pauses. All counts and ages are zero.

    :param names: tasks, operations, or the controls of queues, which stand for all declared there
    """
    known = [
        kind for kind in _known() if not {kind.name, QUEUE_CONTROL + kind.queue}.isdisjoint(names)
    ]
    # Read a task's calls only if they could be routed to a paused queue other than its own.
    paused = pauses.of_queues().keys()
    routed = [kind.name for kind in known if kind.is_task and paused - {kind.queue}]
    return _statuses(known, _CONTROLS, defaultdict(list), backlog_routes.of_tasks(routed))


def _known() -> list[_Known]:
    known = [
        _Known(kind.name, kind.queue, kind.critical, bool(kind.task), _rate_of(kind))
        for kind in registry.kinds()
    ]
    return known + [_Known(name, queue) for name, queue in worker_tasks.kinds().items()]


def _statuses(
    known: list[_Known],
    sql: str,
    groups: defaultdict[str, list[backlog.Group]],
    queues: defaultdict[str, set[str]],
) -> list[KindStatus]:
    """Build the statuses from the rows of ``sql``, and from each task's groups and queues."""
    stored = {
        row["kind"]: {name: row[name] for name in row.keys() - {"kind"} if row[name] is not None}
        for row in fetch_all(sql, {}, indexed=True)
    }
    found = PauseSet.read()
    return [
        _status(kind, groups[kind.name], queues[kind.name], stored.get(kind.name, {}), found)
        for kind in known
    ]


#: Counts the calls that are scheduled, throttled or suspended. There may be millions of scheduled
#: calls, so the first count needs only an index.
_ASLEEP = """
SELECT kind, asleep, COALESCE(suspended, 0) AS suspended FROM (
    SELECT kind, count(*) AS asleep FROM operations_operation
    WHERE asleep AND finished_at IS NULL GROUP BY kind
) AS every LEFT JOIN (
    SELECT kind, count(*) AS suspended FROM operations_operation
    WHERE asleep AND waiting IS NOT NULL AND finished_at IS NULL GROUP BY kind
) AS in_step USING (kind)
"""


def describe_later_calls(kinds: list[KindStatus]) -> dict[str, str]:
    """Put into words the calls that ``pending`` and ``throttled`` leave out, by their ``kind``."""
    throttled, texts = {each.kind: each.throttled for each in kinds}, {}
    for row in fetch_all(_ASLEEP, {}, indexed=True):
        scheduled = row["asleep"] - row["suspended"] - throttled.get(row["kind"], 0)
        counts = {"scheduled": scheduled, "waiting in a step": row["suspended"]}
        texts[row["kind"]] = "".join(f", {n} {words}" for words, n in counts.items() if n > 0)
    return texts


def _rate_of(kind: Kind) -> str:
    rate = f"{kind.rate} of {kind.limited_by}" if kind.limited_by else kind.rate
    return kind.rate and (f"{rate} for each key" if kind.rate_key else rate)


def _status(
    kind: _Known, groups: list[backlog.Group], queues: set[str], stored: Row, found: PauseSet
) -> KindStatus:
    held, controls = backlog.held(groups), [kind.name]
    if kind.is_task:
        controls += [QUEUE_CONTROL + queue for queue in {kind.queue, *queues}]
    return KindStatus(
        kind.name,
        kind.queue,
        kind.critical,
        pending=sum(group.number for group in groups),
        ready=sum(group.ready for group in groups),
        startable=sum(group.startable for group in groups),
        held=held,
        blocked=held.get("blocked", 0),
        oldest=round(max((group.oldest for group in groups), default=0.0), 3),
        worker_wait=round(max((group.waited for group in groups), default=0.0), 3),
        paused_by=[pauses.name_of(pause) for pause in found.holding(*controls)],
        declared_rate=kind.rate,
        **stored,
    )
