"""Pauses of several kinds or of a queue, which may end by themselves and resume at a rate.

A pause is stored in the controls that claims read anyway, so it survives any restart. An operation
always runs in the queue of its kind, and so pausing that queue pauses the kind. A Celery call may
be routed anywhere. Therefore a queue has a control of its own, which the claim of a call reads too.

The rate after a pause is an ordinary limit of each kind that has waited. They count their starts
together, under the name of the pause.
"""

from collections.abc import Collection, Iterable
from datetime import timedelta
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any

from django.db import transaction
from django.db.models import Q, QuerySet
from django.db.models.functions import Now

from operations.controls import backlog, kind_controls, kind_names, workers
from operations.controls.audit import Author
from operations.database import execute, fetch_all
from operations.kinds import Kind, registry
from operations.kinds.fingerprint import digest
from operations.models import KindControl
from operations.observability.durations import local
from operations.states.shared_sql import BACKLOG, QUEUE
from sekali.celery_kinds import QUEUE_CONTROL

SHORTEST, LONGEST = timedelta(seconds=1), timedelta(days=365)
_SEKALI = Author("Sekali")
_LONGEST_QUEUE = 100 - len(QUEUE_CONTROL)


class Invalid(ValueError):
    """Nothing was changed.

    :param field: ``kinds``, ``queue``, ``length``, ``resume_rate`` or ``reason``
    """

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


def matching(patterns: Iterable[str]) -> list[str]:
    """The kinds with these names or patterns, such as ``shop.mail.*``.

    :raises Invalid: one of them matches nothing
    """
    found: list[str] = []
    for pattern in patterns:
        name = kind_names.resolved(pattern)
        names = [name] if registry.find(name) else _matching(pattern)
        if not names:
            labels = [kind_names.label(kind.name) for kind in registry.kinds()]
            raise Invalid("kinds", f"No kind matches {pattern!r}.{_guess(pattern, labels)}")
        found += names
    return list(dict.fromkeys(found))


def _matching(pattern: str) -> list[str]:
    def matches(name: str) -> bool:
        return fnmatchcase(name, pattern) or fnmatchcase(kind_names.label(name), pattern)

    # What was stored under an earlier name runs the same code.
    return [kind.name for kind in registry.kinds() if matches(kind.alias_of or kind.name)]


def _guess(name: str, known: Iterable[str]) -> str:
    return "".join(f" Did you mean {each!r}?" for each in get_close_matches(name, list(known), 1))


def known_queues() -> list[str]:
    """The queues that have a kind, a call, a worker or a control."""
    controls = KindControl.objects.filter(kind__startswith=QUEUE_CONTROL)
    names = {kind.queue for kind in registry.kinds()} | {row.queue for row in controls}
    names |= {group.queue or "" for group in backlog.count() if group.reason != "deployment"}
    names |= {name for each in workers.running() if not each.is_foreign for name in each.queues}
    return sorted(names - {""})


def current() -> QuerySet[KindControl]:
    """The controls that are paused, or still limited after a pause."""
    return KindControl.objects.filter(Q(paused=True) | Q(resumed_at__isnull=False)).order_by("kind")


def pause(
    author: Author,
    reason: str,
    *,
    kinds: Collection[str] = (),
    queue: str = "",
    length: timedelta | None = None,
    resume_rate: float | None = None,
) -> list[str]:
    """Pause kinds or a queue. Return the names of the controls that are now paused.

    It replaces an earlier pause of the same queue, patterns or single kind. Any other pause that
    lasts longer stays as it is.

    :param kinds: names or patterns
    :param length: None pauses until somebody resumes
    :param resume_rate: starts per second, of all together, until what has piled up has started
    :raises Invalid: nothing was changed
    """
    if length is not None and not SHORTEST <= length <= LONGEST:
        raise Invalid("length", f"A pause must last from one second to {LONGEST.days} days.")
    try:
        kind_controls.check_limits(rate=resume_rate, max_running=None)
    except ValueError as error:
        raise Invalid("resume_rate", str(error).partition(" To start")[0]) from error
    names = _chosen(kinds, queue, reason)
    name = QUEUE_CONTROL + queue if queue else f"pause {digest(sorted(kinds))[:16]}"
    named = {name, *map(kind_names.resolved, kinds if len(kinds) == 1 else ())}
    with transaction.atomic():
        rows = kind_controls.lock(names)
        until = kind_controls.now() + length if length else None
        values = {"paused_until": until, "resume_rate": resume_rate, "pause_name": name}
        newly_paused = [row.kind for row in rows if not (row.paused or row.queue)]
        for row in rows:
            ends_earlier = row.paused_until and (until is None or row.paused_until < until)
            if not row.paused or ends_earlier or named & {row.kind, row.pause_name}:
                kind_controls.apply(row, author, reason, paused=True, **values)
            else:
                kind_controls.apply(row, author, reason)
    kind_controls.requeue(newly_paused)
    return names


def resume(
    author: Author, reason: str, *, kinds: Collection[str] = (), queue: str = ""
) -> list[str]:
    """End a pause now, at its rate if it has one. Return the names of the chosen controls.

    A queue leaves those of its kinds paused that have a pause of their own.

    :raises Invalid: nothing was changed
    """
    names = _chosen(kinds, queue, reason)
    with transaction.atomic():
        rows = kind_controls.lock(names)
        if queue:
            rows = [row for row in rows if row.queue or row.pause_name == QUEUE_CONTROL + queue]
        resumed = _resume(rows, author, reason)
    kind_controls.requeue(resumed)
    return names


def _chosen(kinds: Collection[str], queue: str, reason: str) -> list[str]:
    if bool(kinds) == bool(queue):
        raise Invalid("queue" if queue else "kinds", "Name either kinds or a queue.")
    if not reason.strip():
        raise Invalid("reason", "A decision needs a reason.")
    if kinds:
        return matching(kinds)
    if queue not in (known := known_queues()):
        raise Invalid("queue", f"There is no queue {queue!r}.{_guess(queue, known)}")
    if len(queue) > _LONGEST_QUEUE:
        raise Invalid("queue", f"Its name has over {_LONGEST_QUEUE} characters. Pause its tasks.")
    return [QUEUE_CONTROL + queue, *(kind.name for kind in _kinds_in(queue) if not kind.relayed)]


def _kinds_in(queue: str) -> list[Kind]:
    return [kind for kind in registry.kinds() if kind.queue == queue]


def _resume(rows: Iterable[KindControl], author: Author, reason: str) -> set[str]:
    """Return the kinds that may start again."""
    resumed: set[str] = set()
    for row in rows:
        was_paused, rate = row.paused, row.resume_rate
        kind_controls.apply(row, author, reason, paused=False)
        if was_paused and row.queue:
            resumed |= _resume_calls(row, rate, author, reason)
        elif was_paused:
            resumed.add(row.kind)
    return resumed


#: If no dispatcher ran during the pause, delayed calls whose time has come are still asleep.
_PILED_UP = f"""(
    SELECT * FROM {BACKLOG} AS backlog
    UNION ALL
    SELECT * FROM operations_operation
    WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp()
) AS o"""
_TASKS_IN_QUEUE = f"""
SELECT DISTINCT kind FROM {_PILED_UP}
WHERE {QUEUE} = %(queue)s OR {QUEUE} IS NULL AND kind = ANY(%(own)s::text[])
"""
_ANY_PILED_UP = f"""
SELECT FROM {_PILED_UP} WHERE kind = %(kind)s AND not_before <= %(resumed_at)s LIMIT 1
"""


def _resume_calls(queue: KindControl, rate: float | None, author: Author, reason: str) -> set[str]:
    """Pass the end of a queue's pause on to the tasks whose calls have waited in it."""
    own = [kind.name for kind in _kinds_in(queue.queue) if kind.relayed]
    waiting = fetch_all(_TASKS_IN_QUEUE, {"queue": queue.queue, "own": own})
    rows = [row for row in kind_controls.lock(each["kind"] for each in waiting) if not row.paused]
    for row in rows if rate else ():
        kind_controls.apply(row, author, reason, resume_rate=rate, pause_name=queue.kind)
    names = {row.kind for row in rows}
    # Their wait for a worker begins now; see ``backlog``.
    KindControl.objects.filter(kind__in=names).update(held_at=Now())
    return names


def end_due() -> None:
    """The dispatcher's duty: end the pauses whose time is over."""
    due = KindControl.objects.filter(paused_until__lte=Now())
    if not due.exists():
        return
    with transaction.atomic():
        rows = list(due.select_for_update().order_by("kind"))
        resumed = _resume(rows, _SEKALI, "The time of the pause is over.")
    kind_controls.requeue(resumed)


def lift_rates() -> None:
    """The dispatcher's duty: end the rate of a pause once all that had piled up has started."""
    limited = KindControl.objects.filter(resumed_at__isnull=False)
    rows = list(limited)
    for name in {row.pause_name for row in rows}:
        group = [row for row in rows if row.pause_name == name]
        if any(map(_has_piled_up, group)):
            continue
        latest = max(row.resumed_at for row in group if row.resumed_at)
        with transaction.atomic():
            unchanged = limited.filter(pause_name=name, resumed_at__lte=latest)
            for row in unchanged.select_for_update().order_by("kind"):
                reason = "All that had piled up during the pause has started."
                kind_controls.apply(row, _SEKALI, reason, rate=row.usual_rate)
        kind_controls.requeue(row.kind for row in group)


def _has_piled_up(row: KindControl) -> bool:
    parameters = {"kind": row.kind, "resumed_at": row.resumed_at}
    return bool(execute(_ANY_PILED_UP, parameters, indexed=True))


def describe(row: Any) -> str:
    """How a pause ends, in words that follow its name; empty if there is none."""
    if not row.paused:
        limit = f"limited to {row.resume_rate:g}/s" if row.resume_rate else ""
        return limit and f"{limit} until what has piled up has started"
    until = f" until {local(row.paused_until):%Y-%m-%d %H:%M:%S %Z}" if row.paused_until else ""
    return f"paused{until}" + (f", then at most {row.resume_rate:g}/s" if row.resume_rate else "")
