"""The notes that ``sekali tasks`` and the admin show when an operator pauses or resumes."""

from collections.abc import Collection, Iterator

from django.utils.text import Truncator

from operations.celery.beat import entries as beat
from operations.definitions import registry
from operations.formats import celery_kinds
from operations.models import Pause
from operations.operators.diagnostics.figures.kind_status import KindStatus
from operations.store.accepting import deployments
from operations.store.controls import kind_names, pauses, workers
from operations.store.controls.pause_set import ALL, PauseSet, is_all


def holders(kinds: Collection[KindStatus]) -> Iterator[str]:
    """Yield a sentence for each pause that holds some of these tasks and operations."""
    for pause in PauseSet.read().pauses.values():
        name = pauses.name_of(pause)
        held = [kind_names.label(k.kind) for k in kinds if k.is_listed and name in k.paused_by]
        if held and pause.paused:
            listed = Truncator(", ".join(held)).words(10)
            yield f"The pause of {name} holds {listed}{_end_and_reason(pause)}"


def _end_and_reason(pause: Pause) -> str:
    ending = "" if pause.paused_until else " until somebody ends it"
    ending += pauses.describe(pause).removeprefix("paused")
    return f"{ending}. Reason: {pause.reason}" if pause.reason else f"{ending}."


def before_pause(kinds: Collection[str], queue: str) -> list[str]:
    """Return warnings about a new pause: the pause that it replaces, and other deployments."""
    notes = []
    earlier = pauses.in_force(kinds, queue)
    if earlier:
        notes.append(
            f"This replaces the pause of {pauses.name_of(earlier)}, "
            f"which was to last{_end_and_reason(earlier)}"
        )
    others = ", ".join(_other_deployments()) if any(map(is_all, kinds)) else ""
    if others and ALL in kinds:
        notes.append(
            f"This also stops the other deployments on this database: {others}. To stop only "
            "this one, resume, and use sekali tasks pause --all --deployment."
        )
    elif others:
        notes.append(f"These deployments go on, except for tasks of the same name: {others}.")
    return notes


def _other_deployments() -> list[str]:
    names = {each.name for each in deployments.foreign(most=1)} | workers.running_deployments()
    return sorted(name for name in names if not deployments.is_ours(name))


def before_resume(kinds: Collection[str]) -> list[str]:
    """Return a note if "resume all" leaves other pauses, because its own pause has expired."""
    found = (PauseSet.read().pause_of_all(pattern) for pattern in kinds if is_all(pattern))
    return [
        f"The pause of {pauses.name_of(pause)} had already ended by itself, so other pauses stay. "
        "To end those too, resume once more."
        for pause in found
        if pause and not pause.paused
    ]


def called_by_beat() -> set[str]:
    """Return the ``kind`` of each task that has an entry in beat's schedule."""
    return {celery_kinds.of_task(entry.task) for entry in beat.entries()}


def fed_by_beat(kinds: Collection[KindStatus]) -> Iterator[str]:
    """Yield a sentence for each entry of beat that keeps calling one of these paused tasks."""
    paused = {kind.kind for kind in kinds if kind.paused_by}
    for entry in beat.entries() if paused else ():
        if entry.enabled and celery_kinds.of_task(entry.task) in paused:
            kind = registry.find(celery_kinds.of_task(entry.task))
            yield f"Beat calls {entry.task} ({entry.name}, {entry.schedule}). " + (
                "Since the task is unique, its ticks merge into the call that waits."
                if kind and kind.unique
                else "Its ticks pile up during the pause, and all run afterwards, unless the task "
                "has unique or its calls have expires."
            )
