"""Pauses of tasks, operations or a queue, which may end by themselves and resume at a rate.

A call waits while any pause covers it, and each pause has its own end. Workers obey a pause through
*controls*, the rows of ``KindControl``. An operation always runs in its declared queue, so pausing
that queue pauses the operation. A Celery call may be routed anywhere, so a queue has a control of
its own, which workers also check when they claim a call.
"""

import shlex
from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from itertools import chain
from types import EllipsisType
from typing import Protocol

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.models import AuditEntry, Pause
from operations.observability.durations import duration, local
from operations.store.accepting import deployments
from operations.store.controls import kind_controls, kind_names, pause_backlog, worker_tasks
from operations.store.controls.audit import Author
from operations.store.controls.pause_set import (
    ALL,
    ALL_OF,
    NEWCOMER,
    PauseSet,
    all_kinds_for,
    controls,
    controls_of,
    is_all,
    key_of,
    kinds_like,
    patterns_of,
)
from operations.store.database import finds_any

SHORTEST, LONGEST = timedelta(seconds=1), timedelta(days=365)
_SEKALI = Author("Sekali")
_LONGEST_QUEUE = 100 - len(QUEUE_CONTROL)


class Invalid(ValueError):
    """A request to pause or resume is invalid, and nothing was changed.

    :param field: ``kinds``, ``queue``, ``deployment``, ``length``, ``resume_rate`` or ``reason``
    """

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


def matching(patterns: Iterable[str]) -> list[str]:
    """Return the tasks and operations with these names or patterns, such as ``shop.mail.*``.

    :raises Invalid: a pattern matches nothing
    """
    found: list[str] = []
    for pattern in patterns:
        name = kind_names.resolved(pattern)
        names = [name] if registry.find(name) else kinds_like(pattern)
        if not registry.find(name):
            short = celery_kinds.task_name(pattern)
            names += [each for each in worker_tasks.kinds() if celery_kinds.matches(each, short)]
        if not names:
            labels = [kind_names.label(kind.name) for kind in registry.kinds()]
            raise Invalid("kinds", f"No task matches {pattern!r}.{_guess(pattern, labels)}")
        found += names
    return list(dict.fromkeys(found))


def _guess(name: str, known: Iterable[str]) -> str:
    return "".join(f" Did you mean {each!r}?" for each in get_close_matches(name, list(known), 1))


def check_queue(queue: str, known: Collection[str]) -> None:
    """Raise :class:`Invalid` for an unknown queue, whose name probably has a typo."""
    if queue not in known:
        raise Invalid("queue", f"There is no queue {queue!r}.{_guess(queue, known)}")


def all_of(deployment: str = "") -> str:
    """Return the pattern that covers a whole deployment, by default that of this process.

    :raises Invalid: this process has no deployment
    """
    deployments.refresh()
    name = deployment or deployments.name()
    if not name:
        raise Invalid("deployment", "This deployment has no name. Set SEKALI_DEPLOYMENT.")
    return ALL_OF + name


def of_queues() -> dict[str, Pause]:
    """Return the current pause of each paused queue, by the queue's name."""
    return {
        key.removeprefix(QUEUE_CONTROL): pause
        for key, pause in PauseSet.read().pauses.items()
        if key.startswith(QUEUE_CONTROL) and pause.paused
    }


def pause(
    author: Author,
    reason: str,
    *,
    kinds: Collection[str] = (),
    queue: str = "",
    length: timedelta | datetime | None = None,
    resume_rate: float | EllipsisType | None = ...,
) -> list[str]:
    """Pause tasks, operations or a queue. Return the names of the controls that are now paused.

    If the same queue or patterns are paused already, that pause gets the new end.

    :param kinds: names, patterns, ``ALL`` or the result of :func:`all_of`
    :param length: how long the pause lasts, or when it ends. None pauses until somebody resumes
    :param resume_rate: the total starts per second after the pause, until its backlog has started.
        By default, an existing pause keeps its rate
    :raises Invalid: nothing was changed
    """
    left = length.astimezone(UTC) - datetime.now(UTC) if isinstance(length, datetime) else length
    if left is not None and not SHORTEST <= left <= LONGEST:
        raise Invalid("length", f"A pause must last from one second to {LONGEST.days} days.")
    if resume_rate is not ... and (problem := kind_controls.problem_with_rate(resume_rate)):
        raise Invalid("resume_rate", problem)
    names, patterns = _chosen(kinds, queue, reason), _patterns(kinds)
    with kind_controls.changing(names, author, reason) as found:
        made = found.hold(_key(kinds, queue), patterns, names)
        made.paused_until = found.now + length if isinstance(length, timedelta) else length
        made.reason = reason.strip()
        if resume_rate is not ...:
            made.resume_rate = resume_rate
    return names


def resume(
    author: Author, reason: str, *, kinds: Collection[str] = (), queue: str = ""
) -> list[str]:
    """End the pause of this queue or these patterns. Return the names of the chosen controls.

    If the patterns were not paused together, each ends its own pause. A pattern that has none
    frees its tasks and operations from every pause, but Celery calls still wait in a paused queue.
    ``ALL`` frees nothing if its pause has just ended by itself, as when a deploy takes too long.

    :raises Invalid: nothing was changed
    """
    patterns = _patterns(kinds)
    names = _chosen(kinds, queue, reason, held=held_by(kinds))
    with kind_controls.changing(names, author, reason) as found:
        key = QUEUE_CONTROL + queue if queue else found.key_for(patterns)
        if len(patterns) == 1 and is_all(patterns[0]):
            found.resume_all(patterns[0])
        elif queue or found.has(key):
            found.resume(key, ())
        else:
            # Resume patterns that have their own pause first. Any other pattern frees its tasks
            # from every pause, which could empty one of those pauses before it is looked up.
            for pattern in sorted(patterns, key=lambda each: not found.has(found.key_for([each]))):
                found.resume(found.key_for([pattern]), _named_by([pattern]))
    return names


def end(author: Author, reason: str, key: str) -> list[str]:
    """End the pause with this key, and no other. Return the names of the controls that it held."""
    seen = PauseSet.read()
    names = seen.pauses[key].holds if seen.has(key) else []
    if names:
        with kind_controls.changing(names, author, reason) as found:
            found.resume(key, ())
    return names


def in_force(kinds: Iterable[str] = (), queue: str = "") -> Pause | None:
    """Return the current pause that was made with these names or for this queue, or None."""
    found, key = PauseSet.read(), _key(kinds, queue)
    return found.pauses[key] if found.has(key) else None


def _key(kinds: Iterable[str], queue: str) -> str:
    return QUEUE_CONTROL + queue if queue else key_of(_patterns(kinds))


def held_by(kinds: Iterable[str]) -> list[str]:
    """Return the names that the pause with these patterns holds, even of removed tasks."""
    made = in_force(kinds)
    return made.holds if made else []


def _patterns(kinds: Iterable[str]) -> list[str]:
    """Normalize the patterns, since a task may be named with or without ``celery:``."""
    return sorted({each if is_all(each) else kind_names.as_word(each) for each in kinds})


def _named_by(patterns: Collection[str]) -> list[str]:
    first, *others = patterns
    if is_all(first) and not others:
        deployment = first.removeprefix(ALL_OF)
        if first != ALL and deployment not in deployments.spellings():
            raise Invalid(
                "deployment",
                f"This is the deployment {deployments.name()!r}, which does not know the tasks "
                f"of {deployment!r}. Do this in that deployment.",
            )
        return all_kinds_for(first)
    return list(dict.fromkeys(chain(matching(patterns), *map(kinds_like, patterns))))


def _chosen(kinds: Collection[str], queue: str, reason: str, held: Iterable[str] = ()) -> list[str]:
    if bool(kinds) == bool(queue):
        raise Invalid("queue" if queue else "kinds", "Name either tasks or a queue.")
    if not reason.strip():
        raise Invalid("reason", "A decision needs a reason.")
    if kinds:
        try:
            return _named_by(kinds)
        except Invalid:
            if not held:
                raise
            return list(held)
    if len(queue) > _LONGEST_QUEUE:
        raise Invalid("queue", f"Its name has over {_LONGEST_QUEUE} characters. Pause its tasks.")
    return controls_of(queue)


def hold_newcomers(seen: PauseSet | None = None) -> None:
    """Extend the pauses to matching tasks and operations that were deployed after they began.

    A worker does this before its first call. If the database is down then, the dispatcher does it.
    """
    if names := {name for _, name in (seen or PauseSet.read()).newcomers()}:
        with kind_controls.changing(names, _SEKALI, "It was deployed during a pause.") as found:
            for pause, name in found.newcomers():
                if name in names:
                    found.hold_newcomer(pause, name)


def end_due() -> None:
    """End expired pauses, and extend the others to newcomers. The dispatcher calls this."""
    if not finds_any(controls):
        return
    seen = PauseSet.read()
    hold_newcomers(seen)
    if seen.due():
        with kind_controls.changing([], _SEKALI, "The time of the pause is over.") as found:
            for each in found.due():
                found.expire(each)


def lift_rates() -> None:
    """Lift the resume rate of each task or operation whose backlog from a pause has started.

    The dispatcher calls this. If another pause holds the rest of that backlog, the rate applies
    again when that pause ends.
    """
    if not finds_any(controls):
        return
    seen = PauseSet.read()
    free = {name for each in seen.pauses.values() for name in each.slows if not seen.holding(name)}
    done = free - pause_backlog.left(seen.slowed, paused=False)
    needed_later = pause_backlog.left(dict.fromkeys(done, seen.now), paused=True)
    if done <= needed_later - seen.slowed.keys():
        return
    reason = "All that had piled up during the pause has started."
    with kind_controls.changing([], _SEKALI, reason) as found:
        for name in done:
            if found.slowed.get(name) == seen.slowed.get(name) and not found.holding(name):
                found.slowed.pop(name, None)
                if name not in needed_later:
                    found.lift(name)


def name_of(pause: Pause) -> str:
    """Return a pause's name as it was created, such as ``shop.mail.*`` or ``queue mail``.

    A pause without patterns is named by its tasks and operations.
    """
    if pause.key.startswith(QUEUE_CONTROL):
        return pause.key
    words = patterns_of(pause) or [*map(kind_names.as_word, pause.holds or pause.slows)]
    name = " ".join(map(celery_kinds.readable, words))
    # A task such as "queue cleanup" must not pass for a queue.
    return " ".join(words) if name.startswith(QUEUE_CONTROL) else name


def author_of(pause: Pause, control: str) -> str:
    """Return who has paused this control with this pause, or "" if the audit log doesn't say.

    That is the first person to give the pause's reason since the control last ran. A later entry
    with the same reason may be about a limit, or about another pause.
    """
    # Sekali itself has added the newcomers, so their entries name no person.
    named = (name for name in (control, *pause.holds) if NEWCOMER + name not in pause.patterns)
    entries = AuditEntry.objects.filter(
        subject=next(named, control), action="kind.control", after__paused=True
    )
    since = entries.filter(before__paused=False).order_by("-at").values("at")[:1]
    first = entries.filter(at__gte=since, reason=pause.reason).order_by("at").first()
    return first.author_name if first else ""


def patterns_in(text: str) -> list[str]:
    """Split a result of :func:`name_of` into patterns. A deployment's name may contain spaces."""
    return [text] if text.startswith(ALL_OF) else kind_names.words_in(text)


def resume_command(name: str) -> str:
    """Return the command line that ends the pause with this name."""
    queue = name.removeprefix(QUEUE_CONTROL)
    arguments = patterns_in(name) if queue == name else ["--queue", queue]
    if name.startswith(ALL_OF):
        arguments = [ALL, "--deployment", name.removeprefix(ALL_OF)]
    return f"manage.py sekali tasks resume {shlex.join(arguments)} --reason '...'"


class Pausable(Protocol):
    """Any object with the fields of a pause, such as a ``Pause`` or a ``KindControl``."""

    @property
    def paused(self) -> bool: ...
    @property
    def paused_until(self) -> datetime | None: ...
    @property
    def resume_rate(self) -> float | None: ...


def describe(row: Pausable) -> str:
    """Return a text such as "paused, then at most 5/s", or ``""`` if no pause applies."""
    until, rate = row.paused_until, row.resume_rate
    if not row.paused:
        return f"limited to {rate:g}/s until what has piled up has started" if rate else ""
    words = "paused"
    if until:
        left = (local(until) - datetime.now(UTC)).total_seconds()
        words += f" until {local(until):%Y-%m-%d %H:%M:%S %Z} ({duration(left)} from now)"
    return words + (f", then at most {rate:g}/s" if rate else "")
