"""What the command and the page tell an operator about pauses."""

from collections.abc import Collection, Iterable, Iterator

from django.utils.text import Truncator

from operations.celery.beat import entries as beat
from operations.controls import kind_names, pauses
from operations.controls.pause_set import PauseSet
from operations.diagnostics.figures.kind_status import KindStatus
from operations.kinds import registry
from sekali.celery_kinds import CELERY_PREFIX, QUEUE_CONTROL


def concerned(names: Collection[str], kinds: Iterable[KindStatus]) -> list[KindStatus]:
    """The kinds that have one of these controls, or whose queue has."""
    return [
        kind
        for kind in kinds
        if kind.is_listed and not {kind.kind, QUEUE_CONTROL + kind.queue}.isdisjoint(names)
    ]


def holders(kinds: Collection[KindStatus]) -> Iterator[str]:
    """A sentence for each pause that holds some of these kinds."""
    for pause in PauseSet.read().pauses.values():
        name = pauses.name_of(pause)
        held = [kind_names.label(kind.kind) for kind in kinds if name in kind.paused_by]
        if held and pause.paused:
            listed = Truncator(", ".join(held)).words(10)
            reason = f" Reason: {pause.reason}" if pause.reason else ""
            ending = "" if pause.paused_until else " until somebody ends it"
            ending += pauses.describe(pause).removeprefix("paused")
            yield f"The pause of {name} holds {listed}{ending}.{reason}"


def fed_by_beat(kinds: Collection[KindStatus]) -> Iterator[str]:
    """A sentence for each entry of beat that calls one of these kinds while it is paused."""
    paused = {kind.kind for kind in kinds if kind.paused_by}
    for entry in beat.entries() if paused else ():
        if entry.enabled and CELERY_PREFIX + entry.task in paused:
            kind = registry.get(CELERY_PREFIX + entry.task)
            yield f"Beat calls {entry.task} ({entry.name}, {entry.schedule}). " + (
                "Since the task is unique, its ticks join the call that waits."
                if kind.unique
                else "Its ticks pile up during the pause, and all run afterwards, unless the task "
                "has unique or its calls have expires."
            )
