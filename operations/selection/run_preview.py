"""What a run would do, before anybody starts it: the counts of its scan."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime
from math import ceil
from typing import Any

from operations.choices import RunAction, State
from operations.controls.filter_remarks import without_counts
from operations.controls.operation_conditions import time_of
from operations.dead_letters import effects, finished
from operations.models import Operation
from operations.selection import call_filter, holds, plan, run_again
from operations.selection.actions import ACTIONS, Action, RunAgain
from operations.selection.call_filter import CallFilter, Limits
from operations.selection.query import Filter, Item, Selection
from operations.selection.shown import shown_note
from sekali import celery_kinds

#: Dead letters that are counted at most.
COUNTED = 100_000
#: Dead letters that are looked at one by one. Of more, every n-th is looked at.
EXAMINED = 200
#: How many items are examined at once. A dead letter is loaded with its payload for that.
LOADED = 100
#: How many owners a preview names, and how many calls it shows.
NAMED = 5
BEYOND_LIMIT = "It is beyond the limit."

#: The members of a preview in JSON, for dead letters and for calls.
OF_LETTERS = (
    *("count", "more", "kinds", "examined", "held", "skipped", "owners", "largest_owners"),
    *("with_effects", "unknown_effects", "scopes", "remarks", "function_finished", "warnings"),
)
OF_CALLS = (
    *("kinds", "scopes", "skipped", "erased", "is_complete", "in_chords", "dead", "count"),
    *("held", "surprises", "remarks"),
)


@dataclass
class Preview:
    """What a run would do.

    Every call is examined, and only those on which the run would act are counted. Of dead letters
    a sample is examined, so all that match are counted.
    """

    #: Otherwise counting has stopped at its limits, and there may be more.
    is_complete: bool
    #: The time back to which arguments were compared, if that has stopped early.
    back_to: datetime | None = None
    #: The count, for people.
    total: str = ""
    #: The counts by kind, and by tenant if there are several.
    kinds: dict[str, int] = field(default_factory=dict)
    scopes: dict[str, int] = field(default_factory=dict)
    #: How many were examined, and by reason how many of them would be skipped or pause the run.
    examined: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    held: dict[str, int] = field(default_factory=dict)
    #: Sentences about the calls that a filter by an argument has not matched.
    remarks: list[str] = field(default_factory=list)

    #: Of calls: the ``seq`` of each counted one in ascending order.
    counted: list[int] = field(default_factory=list)
    #: The first few calls on which the run would act.
    examples: list[Operation] = field(default_factory=list)
    #: How many counted calls would surprise, by the keys of ``surprises.NOTES``.
    surprises: dict[str, int] = field(default_factory=dict)
    #: How many counted calls were parts of a chord that they have failed. It stays failed.
    in_chords: int = 0
    #: How many counted calls are parts of a chord that cancelling them would fail.
    open_in_chords: int = 0
    #: How many more calls have lost their arguments, and how many more are dead.
    erased: int = 0
    dead: int = 0

    #: Of examined letters: how many users own their operations, and who owns the most.
    owners: int = 0
    largest_owners: dict[str, int] = field(default_factory=dict)
    #: How many of these operations have had effects, and how many may have, as they are not atomic.
    with_effects: int = 0
    unknown_effects: int = 0
    #: Of all letters that a replay matches: how many functions had finished, and what can go wrong.
    function_finished: int = 0
    warnings: list[str] = field(default_factory=list)

    @property
    def count(self) -> int:
        return sum(self.kinds.values())

    @property
    def more(self) -> bool:
        return not self.is_complete

    @property
    def chord_warning(self) -> str:
        """A warning about the parts of chords, for people; empty if there are none."""
        if self.open_in_chords:
            are = "is a part" if self.open_in_chords == 1 else "are parts"
            return (
                f"{self.open_in_chords:,} {are} of a chord. Its body will not run after a cancel, "
                "even if you run the cancelled calls again."
            )
        were = "was a part" if self.in_chords == 1 else "were parts"
        warning = f"{self.in_chords:,} {were} of a chord, whose body will not run."
        return warning if self.in_chords else ""

    def as_json(self, members: Iterable[str]) -> dict[str, Any]:
        return {name: getattr(self, name) for name in members}


def preview(
    action: str,
    chosen: Filter,
    limits: Limits | None = None,
    *,
    limit: int | None = None,
    force: bool = False,
    skip_surprises: bool = False,
) -> Preview:
    """Count what matches now. Nothing is changed. The options are those of :class:`Selection`.

    With ``skip_surprises`` those calls stay in ``counted``, so that the operator can include them.

    :raises InvalidFilter: the action does not apply to the filter, or that needs too much reading
    """
    selection = Selection.of(chosen, limit=limit, force=force)
    planned = ACTIONS[action](selection)
    limits = limits or Limits(rows=COUNTED)
    # Erased calls are counted apart, so that they do not use up the limits.
    within = [~run_again.IS_ERASED] if isinstance(planned, RunAgain) else []
    scan = plan.scan(planned, limits, *within)
    found = Preview(scan.is_complete, time_of(scan.reached))
    items = sorted(scan.items, key=lambda item: (item.seq, item.id))
    if selection.letters:
        step = max(1, ceil(len(items) / EXAMINED))
        sample, counted = items[step - 1 :: step], items
        _examine(found, planned, sample)
        found.total = f"more than {len(items):,}" if found.more else str(len(items))
    else:
        _examine(found, planned, items)
        sample, counted = items, _take_calls(found, items, limit, skip_surprises)
        found.total = f"at least {len(counted):,}" if found.more else f"{len(counted):,}"

    found.kinds = _tally(item.kind for item in counted)
    scopes = _tally(item.scope for item in counted)
    found.scopes = scopes if len(scopes) > 1 else {}
    found.skipped = _tally(shown_note(item.note) for item in sample if item.note)
    started = planned.started_kinds(sample if selection.letters else counted)
    found.held = _tally(holds.reasons(started))
    calls = selection.calls
    if selection.letters:
        found.remarks = selection.letters.remarks()
        if action == RunAction.REPLAY:
            found.function_finished, found.warnings = finished.before_replay(
                selection.letters.letters()
            )
            if any(map(celery_kinds.is_task, found.kinds)):
                found.warnings.append(finished.MAY_SKIP)
        elif action == RunAction.DISCARD:
            found.warnings = finished.before_discard(selection.letters.letters())
    elif calls.where and scan.is_complete:
        found.remarks = calls.remarks(planned.rows().filter(*within))
    elif calls.where:  # counting would take too long as well
        found.remarks = without_counts(calls.kinds, confirm_names=calls.confirm_names)
    in_chords = sum(item.is_in_chord for item in counted)
    if isinstance(planned, RunAgain):
        found.in_chords = in_chords
        erased = planned.rows().filter(run_again.IS_ERASED)
        found.erased = erased.values("pk")[: limits.rows].count()
        found.dead = count_dead(calls, limits) if calls.state in ("", State.FAILED) else 0
    else:
        found.open_in_chords = in_chords
    return found


def _examine(found: Preview, action: Action, items: list[Item]) -> None:
    """Skip the items to which the action cannot be applied, and count what their letters show."""
    owners: Counter[str] = Counter()
    for start in range(0, len(items), LOADED):
        part = items[start : start + LOADED]
        reasons = action.why_not(part)
        for item in part:
            item.skip(reasons.get(item.id, ""))
            operation = item.letter.operation if item.letter else None
            item.letter = None  # frees the payload
            if operation:
                if item.is_waiting and len(found.examples) < NAMED:
                    found.examples.append(operation)
                found.with_effects += operation.effects_began
                found.unknown_effects += effects.are_unknown(operation)
                owners.update([operation.owner.get_username()] if operation.owner else [])
    found.examined = len(items)
    found.owners, found.largest_owners = len(owners), dict(owners.most_common(NAMED))


def _take_calls(
    found: Preview, items: list[Item], limit: int | None, skip_surprises: bool
) -> list[Item]:
    """Describe and return the calls on which the run would act."""
    possible = [item for item in items if item.is_waiting]
    taken = possible[:limit]
    for item in possible[len(taken) :]:
        item.skip(BEYOND_LIMIT)
    found.counted = [item.seq for item in taken]
    found.surprises = _tally(item.surprise for item in taken if item.surprise)
    if skip_surprises:
        taken = [item for item in taken if not item.surprise]
    found.examples = list(call_filter.with_ids([item.id for item in taken[:NAMED]]).order_by("seq"))
    return taken


def _tally(values: Iterable[str]) -> dict[str, int]:
    return dict(Counter(values).most_common())


def count_dead(calls: CallFilter, limits: Limits) -> int:
    """How many dead calls the filter would match. To a user of Celery, these have failed."""
    found = call_filter.find(replace(calls, state=State.DEAD).rows(), calls, limits)
    return len(found.ids) + len(found.mixed)
