"""All pauses, and what they add up to in the controls. Nothing here is saved.

Claims read only the controls, and so workers of any release obey every pause. A control is paused
while any pause holds it, with the latest end and the lowest rate of them all. The rate after a
pause is an ordinary limit, whose starts are counted under the key of that pause.

Earlier releases write only the controls. So wherever a control differs from what the pauses add up
to, one of them has paused or resumed, before an upgrade or during it, and the pauses adopt that.
"""

import math
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Self

from django.db.models import Q, QuerySet
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now

from operations.controls import kind_names
from operations.kinds import Kind, registry
from operations.kinds.fingerprint import digest
from operations.models import KindControl, Pause
from operations.states import deployments
from sekali import celery_kinds
from sekali.celery_kinds import QUEUE_CONTROL

#: The pattern for all kinds that are not critical.
ALL = "--all"
#: Followed by the name of a deployment, this is the pattern for all kinds of that deployment.
ALL_OF = f"{ALL} --deployment="
#: Among the patterns of a pause, this precedes each kind that was freed from it.
EXCEPT = "except "
#: Among the patterns of a pause, this precedes each kind that was deployed during the pause.
#: It begins with ``EXCEPT`` so that release 0.8 does not take it for a pattern.
NEWCOMER = f"{EXCEPT}at first "
#: For this long after a pause of all kinds has ended by itself, its ``resume`` is still expected.
LATE_RESUME = timedelta(days=1)


def all_kinds() -> list[str]:
    return [kind.name for kind in registry.kinds() if not (kind.critical or kind.compensates)]


def is_all(pattern: str) -> bool:
    return pattern == ALL or pattern.startswith(ALL_OF)


def all_kinds_for(pattern: str) -> list[str]:
    """The kinds of this process that a pattern for all kinds covers.

    The pause of one deployment leaves out Celery's own tasks, because every deployment has them.
    """
    if pattern == ALL:
        return all_kinds()
    if pattern.removeprefix(ALL_OF) not in deployments.served():
        return []
    return [name for name in all_kinds() if not kind_names.is_built_in(name)]


def kinds_like(pattern: str) -> list[str]:
    """The kinds with this name or pattern, and the others that run their code.

    Those are the earlier names of a kind, and the further queues of a ``DurableTask``.
    """

    def matches(kind: Kind) -> bool:
        name = kind.alias_of or kind.name
        # With its prefix, a task fits even if an operation has the same name.
        has_namesake = celery_kinds.is_task(kind_names.label(name))
        return (
            pattern in (kind.name, kind_names.label(kind.name))
            or kind_names.fits(name, pattern)
            or (not has_namesake and kind_names.fits(name, celery_kinds.of_task(pattern)))
        )

    return [kind.name for kind in registry.kinds() if matches(kind)]


def controls_of(queue: str) -> list[str]:
    """The control of a queue, and the kinds that always run in it."""
    pulled = [
        kind.name
        for kind in registry.kinds()
        if kind.queue == queue and not kind.runs_on_celery_worker
    ]
    return [QUEUE_CONTROL + queue, *pulled]


def patterns_of(pause: Pause) -> list[str]:
    return [each for each in pause.patterns if not each.startswith(EXCEPT)]


def key_of(patterns: Iterable[str]) -> str:
    """The key of a pause of kinds, as release 0.7 makes it. A queue's key names its control."""
    return f"pause {digest(sorted(patterns))[:16]}"


def controls(*more: str) -> QuerySet[KindControl]:
    """The controls that pauses concern, and ``more``. Each has the database's time as ``now``."""
    in_a_pause = RawSQL("SELECT unnest(holds || slows) FROM operations_pause", [])
    is_affected = Q(paused=True) | Q(resumed_at__isnull=False) | Q(kind__in=in_a_pause)
    found = KindControl.objects.filter(is_affected | Q(kind__in=more))
    return found.annotate(now=Now()).order_by("kind")


class PauseSet:
    """The pauses, with all that earlier releases have done to these controls.

    :ivar released: the controls that a pause has let go since it was read
    :ivar has_adopted: the stored pauses are out of date
    """

    def __init__(self, rows: Iterable[KindControl], pauses: Iterable[Pause]) -> None:
        self.rows = {row.kind: row for row in rows}
        self.pauses = {pause.key: pause for pause in pauses}
        self.now: datetime = next((vars(row)["now"] for row in self.rows.values()), datetime.min)  # noqa: DTZ901
        self.released: set[str] = set()
        #: Since when each kind starts at the rate of a pause.
        self.slowed = {row.kind: row.resumed_at for row in self.rows.values() if row.resumed_at}
        self.has_adopted = False
        self._adopt()

    @classmethod
    def read(cls) -> Self:
        """Read them without locks. That takes one query if there is no pause."""
        rows = list(controls())
        return cls(rows, Pause.objects.order_by("pk") if rows else ())

    def holding(self, *names: str) -> list[Pause]:
        """The pauses that hold any of these controls. The one that ends last comes first."""
        found = [each for each in self.pauses.values() if not set(names).isdisjoint(each.holds)]
        return sorted(found, key=_by_end, reverse=True)

    def due(self) -> list[Pause]:
        timed = [(each, each.paused_until) for each in self.pauses.values() if each.holds]
        return [each for each, until in timed if until and until <= self.now]

    def newcomers(self) -> list[tuple[Pause, str]]:
        """Each kind that was deployed during a pause that covers it, with that pause.

        An earlier release's pause has no reason, and no record of what was freed from it.
        """
        return [
            (pause, name)
            for pause in self.pauses.values()
            if pause.paused and pause.reason
            for name in _covered_by(pause).difference(pause.holds)
            if EXCEPT + name not in pause.patterns
        ]

    def hold(self, key: str, patterns: Iterable[str], names: Collection[str]) -> Pause:
        """Let the pause with this key hold these controls too. It is made if it is missing."""
        newcomers = _newcomers_in(self._named(key, ())).difference(names)
        pause = self._named(key, patterns)
        pause.patterns += [NEWCOMER + name for name in sorted(newcomers - _newcomers_in(pause))]
        pause.holds = sorted({*pause.holds, *names})
        pause.slows = sorted(set(pause.slows) - set(pause.holds))
        return pause

    def hold_newcomer(self, pause: Pause, name: str) -> None:
        self.hold(pause.key, (), [name])
        pause.patterns.append(NEWCOMER + name)

    def release(self, pause: Pause, names: Collection[str]) -> None:
        """Let these controls go. They resume at the pause's rate once no other holds them.

        The pause ends if only newcomers would be left, because its author never saw their names.
        """
        names = set(pause.holds) & set(names)
        if set(pause.holds) - names <= _newcomers_in(pause):
            names = set(pause.holds)
        pause.holds = sorted(set(pause.holds) - names)
        if pause.holds:
            pause.patterns += [EXCEPT + name for name in sorted(names)]
        else:
            pause.paused_until = None
        self.slow(pause, names)
        self.released |= names

    def expire(self, pause: Pause) -> None:
        """End a pause whose time is over. It keeps that time, for :meth:`expects_resume`."""
        ended_at = pause.paused_until
        self.release(pause, pause.holds)
        pause.paused_until = ended_at

    def expects_resume(self, pause: Pause) -> bool:
        """Whether this pause of all kinds has recently ended by itself, with no resume since."""
        if pause.paused or not pause.paused_until or not any(map(is_all, pause.patterns)):
            return False
        # Without rows, the time of the database is not known.
        return not self.rows or self.now < pause.paused_until + LATE_RESUME

    def resume(self, key: str, names: Collection[str]) -> None:
        """End the pause with this key. If there is none, every pause lets ``names`` go."""
        if self.has(key):
            self.release(self.pauses[key], self.pauses[key].holds)
        else:
            for pause in self.holding(*names):
                self.release(pause, names)

    def resume_all(self, pattern: str) -> None:
        """End the pause of all kinds. Only if there is none are they freed from other pauses.

        Release 0.7 has not stored the patterns of a pause, so any pause without patterns may be a
        pause of all kinds too.
        """
        names, own = all_kinds_for(pattern), self.pause_of_all(pattern)
        if own:
            self.release(own, own.holds)
        for pause in self.holding(*names):
            is_unnamed = not patterns_of(pause) and not pause.key.startswith(QUEUE_CONTROL)
            if is_unnamed or not own:
                self.release(pause, names)

    def pause_of_all(self, pattern: str) -> Pause | None:
        """The pause that a ``resume`` of all kinds means, which may have ended by itself."""
        patterns = [pattern]
        if all_kinds_for(pattern):
            patterns += [ALL_OF + name for name in deployments.served()]
        keys = [key_of([each]) for each in patterns]
        found = [self.pauses[key] for key in keys if key in self.pauses]
        in_force = [pause for pause in found if pause.paused]
        return next(iter(in_force or filter(self.expects_resume, found)), None)

    def to_store(self) -> list[Pause]:
        pauses = self.pauses.values()
        return [each for each in pauses if each.holds or each.slows or self.expects_resume(each)]

    def has(self, key: str) -> bool:
        return key in self.pauses and self.pauses[key].paused

    def key_for(self, patterns: Collection[str]) -> str:
        """The key of the pause of these patterns, which may have been spelled with ``celery:``."""

        def meaning(texts: Iterable[str]) -> dict[str, list[str]]:
            return {celery_kinds.task_name(each): kinds_like(each) for each in texts}

        key, wanted = key_of(patterns), meaning(patterns)
        alike = (each.key for each in self.pauses.values() if meaning(patterns_of(each)) == wanted)
        return next(filter(self.has, (key, *alike)), key)

    def slow(self, pause: Pause, names: Iterable[str]) -> None:
        if pause.resume_rate:
            pause.slows = sorted({*pause.slows, *names} - set(pause.holds))

    def lift(self, name: str) -> None:
        """End the rates at which this kind resumes."""
        self.slowed.pop(name, None)
        for pause in self.pauses.values():
            pause.slows = [each for each in pause.slows if each != name]

    def sum_up(self, row: KindControl) -> None:
        """Set the fields of a control from the pauses."""
        usual = row.usual_rate if row.resumed_at else row.rate
        row.rate, row.usual_rate, row.resumed_at = usual, None, None
        row.paused, row.paused_until, row.resume_rate, row.pause_name = self._sum(row.kind)
        since = self.now if row.kind in self.released else self.slowed.get(row.kind)
        rate, key = self._slowest(row.kind)
        if not row.paused and since and rate and rate < (usual or math.inf):
            row.rate, row.usual_rate, row.resumed_at = rate, usual, since
            row.resume_rate, row.pause_name = rate, key

    def _sum(self, name: str) -> tuple[bool, datetime | None, float | None, str]:
        for last in self.holding(name):
            return True, last.paused_until, self._slowest(name)[0], last.key
        return False, None, None, ""

    def _slowest(self, name: str) -> tuple[float | None, str]:
        pauses = (each for each in self.pauses.values() if name in each.holds + each.slows)
        rates = [(each.resume_rate, each.key) for each in pauses if each.resume_rate]
        return min(rates, default=(None, ""))

    def _named(self, key: str, patterns: Iterable[str]) -> Pause:
        pause = self.pauses.setdefault(key, Pause(key=key))
        if not (pause.holds or pause.slows):  # a pause that is over passes nothing on to the next
            pause.resume_rate, pause.reason = None, ""
        pause.patterns = list(patterns) or pause.patterns
        return pause

    def _adopt(self) -> None:
        rows = self.rows.values()
        paused = {row.kind for row in rows if row.paused}
        newly_paused = [
            row
            for row in rows
            if row.paused
            and self._sum(row.kind) != (True, row.paused_until, row.resume_rate, row.pause_name)
        ]
        for pause in self.pauses.values():
            if resumed := set(pause.holds) - paused:
                self.release(pause, pause.holds if pause.key in resumed else resumed)
                self.has_adopted = True
        # The earlier release has put their rates in force, and may have lifted them since.
        self.released -= self.rows.keys() - paused
        for row in newly_paused:
            pause = self.hold(*_made_as(row), [row.kind])
            pause.paused_until = row.paused_until
            pause.resume_rate = row.resume_rate or pause.resume_rate
            self.has_adopted = True
        for row in rows:
            if row.resumed_at and not self._slowest(row.kind)[0]:
                pause = self._named(*_made_as(row))
                pause.resume_rate = pause.resume_rate or row.resume_rate
                self.slow(pause, [row.kind])
                self.has_adopted = True


def _newcomers_in(pause: Pause) -> set[str]:
    noted = {each.removeprefix(NEWCOMER) for each in pause.patterns if each.startswith(NEWCOMER)}
    return noted.intersection(pause.holds)


def _covered_by(pause: Pause) -> set[str]:
    if pause.key.startswith(QUEUE_CONTROL):
        return set(controls_of(pause.key.removeprefix(QUEUE_CONTROL)))
    for pattern in filter(is_all, pause.patterns):
        return set(all_kinds_for(pattern))
    return set().union(*(kinds_like(each) for each in patterns_of(pause) if set(each) & set("*?[")))


def _by_end(pause: Pause) -> tuple[float, str]:
    return pause.paused_until.timestamp() if pause.paused_until else math.inf, pause.key


def _made_as(row: KindControl) -> tuple[str, list[str]]:
    """The key and the patterns of an earlier release's pause. It has stored only their digest."""
    own = [kind_names.label(row.kind)]
    if row.queue or row.pause_name.startswith(QUEUE_CONTROL):
        return row.pause_name or row.kind, []
    if row.pause_name in ("", key_of(own), key_of([row.kind])):
        return key_of(own), own
    if row.pause_name == key_of(all_kinds()):
        return key_of([ALL]), [ALL]
    return row.pause_name, []
