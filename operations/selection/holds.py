"""What a replay run has to wait for: a kind that is paused, or a dependency that is down.

Both will be over. So the run pauses itself and keeps these dead letters, while those with an
obstacle (``obstacles``) are skipped.
"""

from collections.abc import Callable, Iterable
from functools import cache

from django.db.models import Q

from operations.choices import Category, ItemState, LetterState, RunAction
from operations.controls import kind_controls
from operations.dead_letters import drift
from operations.dependencies import registered
from operations.kinds import UnknownKind, registry
from operations.kinds.compensation import COMPENSATION_SUFFIX
from operations.models import DeadLetter, Operation, ReplayRun


def hold_of(run: ReplayRun, upcoming: int, *, is_full: bool) -> str:
    """Tell what a run has to wait for before it decides about more; empty: nothing.

    :param upcoming: how many dead letters are next. The first one counts also if none is allowed
        now
    :param is_full: the run waits for what is in progress, such as its canary. Then that counts too
    """
    items = run.items.order_by("seq", "letter")
    items = items.values_list("operation" if run.is_bulk else "letter", flat=True)
    waiting = items.filter(state=ItemState.WAITING)[: max(1, upcoming)]
    current = items.filter(state=ItemState.IN_PROGRESS) if is_full else items.none()
    if run.is_bulk:
        operations = Operation.objects.filter(pk__in=[*waiting, *current])
        kinds = operations.values_list("kind", flat=True)
        return next(filter(None, map(_hold_by_kind(), kinds)), "")
    # Somebody may have decided about one that waits. The run skips it.
    matters = Q(pk__in=list(waiting), state=LetterState.OPEN) | Q(pk__in=list(current))
    letters = DeadLetter.objects.filter(matters).select_related("operation")
    # Without the payloads, which may be large.
    small = letters.only("kind", "category", "operation__kind", "operation__effects_began")
    return next(iter(find_holds(small, run.action).values()), "")


def find_holds(letters: Iterable[DeadLetter], action: str) -> dict[int, str]:
    """Find the dead letters whose decision starts an operation that cannot run now, and why.

    :param letters: with ``operation`` selected
    :param action: a :class:`RunAction`
    :returns: a sentence for each of them, by primary key
    """
    hold = _hold_by_kind()
    found = {letter.pk: hold(_started_kind(letter, action)) for letter in letters}
    return {letter: reason for letter, reason in found.items() if reason}


def _hold_by_kind() -> Callable[[str], str]:
    """A function that tells why operations of a kind cannot run now."""
    controls = kind_controls.held_kinds()

    @cache
    def hold(kind: str) -> str:
        if kind in controls and controls[kind].paused:
            return f"The kind {kind} is paused. Resume it first."
        return _open_breaker(kind)

    return hold


def _started_kind(letter: DeadLetter, action: str) -> str:
    """The kind of the operation that the decision starts; empty: it starts none."""
    operation = letter.operation
    if action == RunAction.REPLAY:
        if operation:
            return operation.kind
        return (letter.category == Category.DRIFT and drift.recheck_kind_of(letter.kind)) or ""
    if operation is None or not operation.effects_began:
        return ""
    return operation.kind + COMPENSATION_SUFFIX


def _open_breaker(kind: str) -> str:
    try:
        dependencies = registered(registry.get(kind).dependencies)
    except UnknownKind:
        return ""
    down = (one.name for one in dependencies if one.breaker_state().state == "open")
    return next((f"The circuit breaker of {name} is open." for name in down), "")
