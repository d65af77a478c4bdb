"""Tells operators in words what a canvas is waiting for, and what would follow from a replay.

A *part* is a call in a chord's header.
"""

import uuid
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from django.db.models import QuerySet
from django.template.defaultfilters import pluralize

from operations.celery.canvas.outline import Box, CallRow, Join, Outline
from operations.formats.choices import OPEN, LetterState, State
from operations.models import Chord, ChordPart, DeadLetter, Operation
from operations.store.controls.interrupted_calls import marks_of

#: The preview of a replay describes ``PREVIEWED`` canvases, which it looks for among the first
#: ``SEARCHED`` dead letters.
PREVIEWED, SEARCHED = 3, 1_000
#: The most calls to name in one list for operators, such as the dead and refused calls that share
#: one box in the admin's picture of a canvas.
LISTED = 20


@dataclass(frozen=True)
class Prospect:
    """A sentence for operators about what will become of a chord."""

    text: str
    needs_attention: bool = True


def of_chords(outline: Outline) -> list[Prospect]:
    """Return a sentence about what will become of each chord whose body isn't sent yet."""
    joins = () if outline.is_cut else outline.joins.values()
    return list(dict.fromkeys(_of_chord(outline, join) for join in joins))


def of_part(operation: Operation) -> list[Prospect]:
    """Return a status sentence for each chord that awaits this call, directly or via a chain."""
    if not operation.canvas:
        return []
    outline = Outline(operation.canvas["id"])
    found = [
        _of_chord(outline, join)
        for join in outline.joins.values()
        if not outline.is_cut and any(call.id == operation.pk for call in _awaited(join))
    ]
    if not found and (body := operation.canvas.get("body")):
        # Only name the body. Either it has already been sent, or the canvas is too large to work
        # out what the body waits for.
        return [Prospect(f"The chord's body is {body}.", needs_attention=False)]
    return found


def _of_chord(outline: Outline, join: Join, replayed: Collection[uuid.UUID] = ()) -> Prospect:
    count = Chord.objects.defer("body").filter(pk=join.id).first() if join.id else None
    calls, body = _awaited(join), f"The chord's body {join.body}"
    states = Counter(call.state for call in calls if call.id not in replayed)
    if count and count.state == "sent":
        return Prospect(f"{body} was sent, but has no stored call.", needs_attention=False)
    if count and count.state == "refused":
        return Prospect(f"{body} could not be called. Its result has the error.")
    if lost := states[State.FAILED] + states[State.CANCELLED]:
        return Prospect(
            f"{body} cannot run: {_calls(lost)} before it {pluralize(lost, 'was,were')} "
            "discarded or cancelled, or ended with an expected error."
        )
    if count and ChordPart.objects.filter(chord=count.pk, succeeded=True, result=None).exists():
        return Prospect(
            f"{body} cannot run, even after a replay: the result of a part was erased, "
            "as by forget()."
        )
    if not _can_count(join, count):
        return _of_uncounted(outline, join, body)
    if dead := states[State.DEAD]:
        others = "other dead" if replayed else "dead"
        return Prospect(f"{body} waits for the replay of {_calls(dead, others)}.")
    rest = sum(states[state] for state in OPEN)
    if replayed:
        others = f", after {_calls(rest, 'unfinished')}" if rest else ""
        return Prospect(f"{body} runs if this replay succeeds{others}.", needs_attention=False)
    text = f"waits for {_calls(rest, 'unfinished')}" if rest else "is about to be sent"
    return Prospect(f"{body} {text}.", needs_attention=False)


def _of_uncounted(outline: Outline, join: Join, body: str) -> Prospect:
    calls = set(_awaited(join))
    others = {call.state for call in outline.calls if call not in calls}
    # Other unfinished calls may still send the missing parts. Their links can't be read if they are
    # pickled.
    if join.id and others & {*OPEN, State.DEAD}:
        return Prospect(
            f"{body} also needs parts that have no stored call yet.", needs_attention=False
        )
    why = "a part is not durable, was never sent, or has no stored result"
    why = why if join.id else "Sekali does not count this chord"
    if any(call.state == State.DEAD for call in calls):
        return Prospect(f"{body} cannot run, even after a replay: {why}.")
    text = f"{body} has no stored call, and only Celery can send it: {why}."
    return Prospect(text, needs_attention=False)


def _awaited(join: Join) -> list[CallRow]:
    """Return the calls that a chord waits for: its stored parts, and those that send the rest."""
    calls, seen = [], set()
    stack = [(box, True) for box in join.parts]
    while stack:
        box, is_part = stack.pop()
        if (box, is_part) not in seen:
            seen.add((box, is_part))
            calls += [c for c in box.calls if not is_part or c.place.get("part_of") == join.id]
            stack += [(before, False) for before in box.after if box.unsent]
    return list(dict.fromkeys(calls))


def _can_count(join: Join, count: Chord | None) -> bool:
    """Return whether Sekali can still get the result of every part, and so could send the body."""
    if join.id is None or any(box.unsent for box in join.parts):
        return join.id is not None
    parts = _awaited(join)
    size = (count and count.size) or max((call.place.get("size", 0) for call in parts), default=0)
    stored = count.succeeded - count.added if count else 0
    return 0 < size <= stored + sum(call.state != State.DONE for call in parts)


def _calls(count: int, adjective: str = "") -> str:
    return " ".join(filter(None, (f"{count:,}", adjective, f"call{pluralize(count)}")))


def after_replay(letters: QuerySet[DeadLetter]) -> list[str]:
    """Return sentences on how the canvases go on if a replay of these dead letters succeeds."""
    letters = letters.filter(state=LetterState.OPEN)
    first = Operation.objects.filter(pk__in=letters.values("operation")[:SEARCHED])
    places = first.filter(canvas__isnull=False).values_list("canvas", flat=True)
    canvases = list(dict.fromkeys(place["id"] for place in places if place))
    sentences: list[str] = []
    for outline in map(Outline, canvases[:PREVIEWED]):
        dead = [call.id for call in outline.calls if call.state == State.DEAD]
        replayed = letters.filter(operation__in=dead).values_list("operation", flat=True)
        sentences += _consequences(outline, set(replayed))
    if len(canvases) > PREVIEWED:
        sentences.append("Any other chain or chord also goes on if its replayed calls succeed.")
    return list(dict.fromkeys(sentences))


def _consequences(outline: Outline, replayed: set[uuid.UUID]) -> Iterator[str]:
    if outline.is_cut:
        yield "The rest of a canvas runs if this replay succeeds. It is too large to show."
        return
    joins = outline.joins.values()
    for box in outline.boxes:
        if box.unsent and not any(box.after is join.parts for join in joins):
            for before in box.after:
                if any(call.id in replayed for call in before.calls):
                    yield f"If {before.name} succeeds, its canvas goes on with {box.name}."
    for join in joins:
        if any(call.id in replayed for call in _awaited(join)):
            yield _of_chord(outline, join, replayed).text


def failed_in(box: Box) -> list[CallRow]:
    failed = [call for call in box.calls if call.state in (State.DEAD, State.FAILED)]
    return failed[:LISTED]


def marked_in(outline: Outline) -> list[str]:
    """Return notes for the canvas, such as "ship <task id> is done after a lost attempt."

    After ``LISTED`` notes, a last one counts the remaining calls.
    """
    marks = marks_of(outline.calls)
    marked = [call for call in outline.calls if call.id in marks]
    sentences = [
        f"{call.name} {call.task_id} is done {marks[call.id]}." for call in marked[:LISTED]
    ]
    if len(marked) > LISTED:
        sentences.append(
            f"Further calls that are done after such an attempt: {len(marked) - LISTED:,}."
        )
    return sentences


def tree(operation: Operation) -> list[str]:
    """Return the lines that show a call's canvas at the command line.

    A line that begins a parallel branch starts with ``+``, and that of any other box with ``>``.
    """
    if (outline := Outline.of(operation)) is None:
        return []
    lines, siblings = [f"Canvas {outline.id}"], defaultdict(set)
    for box in outline.boxes:
        siblings[tuple(box.after)].add(box)
    forks = [fork for fork in siblings.values() if len(fork) > 1]
    for box, earlier in outline.in_order().items():
        is_branch = any(box in fork for fork in forks)
        unjoined = [fork for fork in forks if fork & {box, *earlier} and not fork <= earlier]
        indent = "  " * (len(unjoined) + 1)
        id = f"  {box.calls[0].task_id}" if len(box.calls) == 1 else ""
        here = "  (this call)" if id and box.calls[0].id == operation.pk else ""
        lines.append(f"{indent}{'+' if is_branch else '>'} {box.name}: {box.summary()}{id}{here}")
        if box.size > 1:
            lines += [f"{indent}    {call.state}  {call.task_id}" for call in failed_in(box)]
    lines += [f"  {sentence}" for sentence in marked_in(outline)]
    if outline.is_cut:
        lines.append("  Only the beginning of this canvas is shown.")
    return lines + [f"  {prospect.text}" for prospect in of_chords(outline)]
