"""Lays out a canvas as boxes, for the admin and the command line.

A box stands for stored calls, or for links that those calls have not sent yet.
"""

import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from operations.celery.caller import results
from operations.celery.calls import signatures
from operations.celery.calls.message import request_id_of
from operations.formats import celery_kinds
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.choices import State
from operations.formats.stored_call import StoredCall
from operations.models import Operation
from operations.observability.durations import duration
from operations.store.database import Row, fetch_all, fetch_one
from operations.store.ended.task_results import OF_TASK
from operations.store.ending import wait_reasons
from operations.store.ending.chords import IN_CANVAS

#: The most parallel calls that are drawn separately. If more follow the same predecessor, they are
#: drawn together as one box.
SIDE_BY_SIDE = 5
#: The most calls that an outline reads, and the most boxes that it shows. A task that calls itself
#: has an endless canvas.
MOST_CALLS, MOST_BOXES = 25_000, 100
NOT_SENT = "not sent"
#: The states in order of importance. A box gets the colour of the first state that one of its calls
#: has.
STATES = ("dead", "failed", "cancelled", "running", "pending", "done", NOT_SENT)

_COLUMNS = f"""
id, seq, state, COALESCE(canvas, '{{}}') AS place, payload #>> '{{celery,id}}' AS task_id,
COALESCE(payload #>> '{{celery,task}}', substr(kind, {len(CELERY_PREFIX) + 1})) AS name,
{wait_reasons.STATE} AS shown_state,
CASE WHEN state <> 'pending' THEN
    extract(epoch FROM COALESCE(finished_at, statement_timestamp()) - started_at)::float8
END AS seconds
"""
_CALLS = (
    f"SELECT {_COLUMNS} FROM operations_operation WHERE {IN_CANVAS} ORDER BY seq LIMIT %(most)s"  # noqa: S608
)
#: Finds the canvas's first call if its ``canvas`` column is empty. That happens when a plain call
#: makes further calls.
_ROOT = f"""
SELECT {_COLUMNS} FROM operations_operation WHERE {OF_TASK} AND canvas IS NULL
ORDER BY seq DESC LIMIT 1
"""  # noqa: S608
_LINKS = """
SELECT payload #> '{celery,callbacks}' AS link, payload #> '{celery,chain}' AS chain,
    payload #> '{celery,chord}' AS chord
FROM operations_operation WHERE id = %(id)s
"""


@dataclass(eq=False)
class CallRow:
    """The fields of a stored call that are needed to draw its canvas."""

    id: uuid.UUID
    seq: int
    state: str
    place: dict[str, Any]
    task_id: str | None
    name: str
    shown_state: str
    seconds: float | None


@dataclass(eq=False)
class Box:
    """One node in the diagram of a canvas: a call, or several calls that are shown together.

    ``after`` has the node's predecessors.
    """

    name: str
    after: list[Box]
    calls: list[CallRow] = field(default_factory=list)
    unsent: int = 0

    def counts(self, label: Callable[[CallRow], str] = lambda call: call.state) -> dict[str, int]:
        """Count this box's calls by ``label(call)``, ordered by their states as in ``STATES``."""
        calls = sorted(self.calls, key=lambda call: STATES.index(call.state))
        return Counter(map(label, calls)) + Counter({NOT_SENT: self.unsent})

    @property
    def size(self) -> int:
        return len(self.calls) + self.unsent

    def summary(self, label: Callable[[CallRow], str] = lambda call: call.state) -> str:
        """Return the box's status, such as "1 dead, 9 done".

        A single call also shows its run time.
        """
        if self.size > 1:
            return ", ".join(f"{count:,} {state}" for state, count in self.counts(label).items())
        if not self.calls:
            return NOT_SENT
        (call,) = self.calls
        return label(call) + ("" if call.seconds is None else f", {duration(call.seconds)}")


@dataclass
class Join:
    """A chord in the diagram of a canvas, for whose body no call has been stored."""

    #: The chord's id; None if only Celery counts the chord's parts.
    id: str | None
    body: str
    #: The diagram's nodes for the chord's header, which the body waits for. The body's first nodes
    #: use this same list as ``after``, their predecessors.
    parts: list[Box]


class Outline:
    """The diagram of one canvas, built from its stored calls and their unsent links."""

    def __init__(self, canvas: str) -> None:
        self.id = canvas
        rows = fetch_all(_CALLS, {"canvas": canvas, "most": MOST_CALLS + 1})
        self.is_cut = len(rows) > MOST_CALLS
        self.calls = [
            CallRow(**row) for row in results.about_task(_ROOT, canvas) + rows[:MOST_CALLS]
        ]
        self.boxes: list[Box] = []
        self.joins: dict[str, Join] = {}
        self._sent_bodies = {call.place.get("body_of") for call in self.calls}
        self._add_calls()
        if not self.is_cut:
            self._add_unsent()

    @classmethod
    def of(cls, operation: Operation) -> Outline | None:
        """Return the outline of a call's canvas, or None if it is linked to no other call."""
        canvas = canvas_of(operation)
        outline = cls(canvas) if canvas else None
        return outline if outline and sum(box.size for box in outline.boxes) > 1 else None

    def _add_calls(self) -> None:
        box_of: dict[CallRow, Box] = {}
        for stage in _stages(self.calls):
            siblings: dict[tuple[Box, ...], list[CallRow]] = defaultdict(list)
            for before, calls in stage:
                siblings[tuple(dict.fromkeys(box_of[call] for call in before))] += calls
            for after, calls in siblings.items():
                for some in [calls] if len(calls) > SIDE_BY_SIDE else [[call] for call in calls]:
                    if self._is_full():
                        return
                    self.boxes.append(Box(_names(call.name for call in some), list(after), some))
                    box_of |= dict.fromkeys(some, self.boxes[-1])

    def _is_full(self) -> bool:
        self.is_cut |= (is_full := len(self.boxes) >= MOST_BOXES)
        return is_full

    def _add_unsent(self) -> None:
        """Add boxes for the links that are not sent yet, from each box's first unfinished call."""
        stored = self.boxes.copy()
        for box in stored:
            if unfinished := [call for call in box.calls if call.state != State.DONE]:
                links = fetch_one(_LINKS, {"id": unfinished[0].id}) or {}
                self._follow(links, [box], len(unfinished))
        for box in stored:
            self._add_named_bodies(box)

    def _add_named_bodies(self, box: Box) -> None:
        """Add the chord bodies of which only the task name is known.

        A body's signature cannot be read if the payloads of its parts are pickled or erased.
        """
        bodies = {call.place.get("part_of"): call.place.get("body", "") for call in box.calls}
        bodies = {id: name for id, name in bodies.items() if id and id not in self._sent_bodies}
        if len(new := [id for id in bodies if id not in self.joins]) > SIDE_BY_SIDE:
            self._unsent([bodies.pop(id) for id in new], [box], len(new))
        for id, name in bodies.items():
            self._join({"task": name, "options": {signatures.MARK: {"id": id}}}, [box])

    def _follow(self, options: Row, ends: list[Box], count: int) -> list[Box]:
        """Add boxes for the links, chord and chain in a call's options.

        Return the chain's last boxes.
        """
        for link in signatures.listed(options.get("link")):
            self._expand(link, ends, count)
        for body in signatures.listed(options.get("chord")):
            self._join(body, ends)
        for link in reversed(signatures.listed(options.get("chain"))):
            ends = self._expand(link, ends, count)
        return ends

    def _join(self, body: Any, parts: list[Box]) -> None:
        id = signatures.mark_of(body).get("id")
        key = str(id or signatures.options_of(body).get("task_id"))
        if join := self.joins.get(key):
            join.parts += [box for box in parts if box not in join.parts]
        elif key not in self._sent_bodies:
            self.joins[key] = join = Join(id and key, signatures.name_of(body), parts.copy())
            self._expand(body, join.parts, 1)

    def _expand(
        self, signature: Any, after: list[Box], count: int, *, joins: bool = True
    ) -> list[Box]:
        """Add the boxes of a signature, and return the last ones.

        :param joins: whether to follow the option ``chord``. False for the members of a group or
            chord, whose enclosing signature adds the body
        """
        options, type = signatures.options_of(signature), signatures.type_of(signature)
        tasks = signatures.tasks_of(signature)
        if self._is_full():
            return []
        if type == "chain":
            for task in tasks:
                after = self._expand(task, after, count, joins=joins)
        elif type in ("group", "chord"):
            if len(tasks) > SIDE_BY_SIDE:
                after = self._unsent(map(signatures.name_of, tasks), after, count * len(tasks))
            elif tasks:
                after = [
                    end for each in tasks for end in self._expand(each, after, count, joins=False)
                ]
            if type == "chord":
                after = self._expand(signatures.body_of(signature), after, count, joins=joins)
        else:
            after = self._unsent([signatures.name_of(signature)], after, count)
        return self._follow(options if joins else options | {"chord": None}, after, count)

    def _unsent(self, names: Iterable[str], after: list[Box], count: int) -> list[Box]:
        self.boxes.append(Box(_names(names), after, unsent=count))
        return self.boxes[-1:]

    def in_order(self) -> dict[Box, set[Box]]:
        """Return the boxes in the order for printing, each with all the boxes that lead to it.

        A box comes after those that lead to it, and one branch is finished before the next begins.
        """
        ordered: dict[Box, set[Box]] = {}
        stack = [box for box in reversed(self.boxes) if not box.after]
        while stack:
            last = stack.pop()
            ordered[last] = set(last.after).union(*(ordered[each] for each in last.after))
            following = (box for box in reversed(self.boxes) if last in box.after)
            stack += [box for box in following if set(box.after).issubset(ordered)]
        return ordered


def canvas_of(operation: Operation) -> str | None:
    return str(operation.canvas["id"]) if operation.canvas else task_id_of(operation)


def task_id_of(operation: Operation) -> str | None:
    """Return a call's task id in the form that the ``canvas`` column of other calls uses."""
    call = StoredCall(operation.payload) if celery_kinds.is_task(operation.kind) else None
    return request_id_of(str(call.task_id)) if call and call.has_request else None


def _stages(calls: list[CallRow]) -> list[list[tuple[list[CallRow], list[CallRow]]]]:
    """Group calls by their distance from the start, and then by the calls that led to them."""
    # The latest call for each task id. A replacement has the id of the task that it replaces.
    latest: dict[str, CallRow] = {}
    parts: dict[Any, dict[str, CallRow]] = defaultdict(dict)
    depth: dict[CallRow, int] = {}
    families: dict[Any, tuple[int, list[CallRow], list[CallRow]]] = {}
    for call in calls:
        chord, parent = call.place.get("body_of", ""), latest.get(call.place.get("parent", ""))
        key = chord if chord in parts else parent
        if key not in families:
            before = list(parts[chord].values()) if chord in parts else [parent] if parent else []
            families[key] = max((depth[each] + 1 for each in before), default=0), before, []
        depth[call], _, siblings = families[key]
        siblings.append(call)
        task_id = request_id_of(str(call.task_id))
        latest[task_id] = parts[call.place.get("part_of")][task_id] = call
    stages = defaultdict(list)
    for distance, before, siblings in families.values():
        stages[distance].append((before, siblings))
    return [stages[distance] for distance in sorted(stages)]


def _names(names: Iterable[str]) -> str:
    first, *others = dict.fromkeys(names)
    return f"{first} and {len(others)} more" if others else first
