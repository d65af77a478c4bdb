"""Finds the differences between a run with a fault and runs without it."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from operations.testing.faults.records import Attempt, Event, Outcome
from operations.testing.faults.rows import SET, Step


class Difference(NamedTuple):
    #: The model, task or outside function, as in ``Event.subject``.
    subject: str
    text: str


class Repeat(NamedTuple):
    """An effect that has happened more often than it should."""

    events: list[Event]
    surplus: int
    #: Whether the repeats have idempotency keys, which then differ.
    has_keys: bool
    is_optional: bool


class Comparison:
    """:param usual: the right outcome. If there are several, what differs among them is ignored"""

    def __init__(self, got: Outcome, usual: list[Outcome]) -> None:
        self.got, self.usual = got, usual[0]
        keys = {key for each in usual for key in each.rows}
        self._noisy = {
            k for k in keys for each in usual if each.rows.get(k) != usual[0].rows.get(k)
        }
        counts = [{key: len(events) for key, events in _effects(each).items()} for each in usual]
        is_same = all(each == counts[0] for each in counts)
        self.is_steady = is_same and all(column for _, column, _ in self._noisy)

    def _values(self, key: tuple[str, str, str]) -> tuple[Counter[Any], Counter[Any]]:
        have, want = (each.rows.get(key, Counter()) for each in (self.got, self.usual))
        if key in self._noisy:
            return Counter({SET: have.total()}), Counter({SET: want.total()})
        return have, want

    def _surplus(self, model: str, how: str = "added") -> int:
        have, want = self._values((model, "", how))
        return have.total() - want.total()

    def _models(self) -> list[str]:
        return list(dict.fromkeys(key[0] for each in (self.usual, self.got) for key in each.rows))

    @property
    def has_same_rows(self) -> bool:
        keys = self.got.rows.keys() | self.usual.rows.keys()
        return all(have == want for have, want in map(self._values, keys))

    @property
    def has_open_calls(self) -> bool:
        """Whether a further call still waits, or is a dead letter, and so may yet do the work."""
        return any(state in ("pending", "dead") for _, state in self.got.calls - self.usual.calls)

    # Too little

    def lost_effects(self) -> Iterator[Difference]:
        arrived = _effects(self.got)
        for key, events in _effects(self.usual).items():
            have = arrived.get(key, [])
            is_lost = len(have) < len(events) or len(_distinct(have)) < len(_distinct(events))
            if is_lost and not events[0].is_optional:
                yield Difference(key[0], f"{events[0].label} never goes out")

    def lost_calls(self) -> Iterator[Difference]:
        for name in _calls(self.usual) - _calls(self.got):
            yield Difference(name, f"the call of {name} is lost")

    def lost_rows(self) -> Iterator[Difference]:
        for model in self._models():
            if self._surplus(model) < 0:
                yield Difference(model, f"a row of {model} is never created")
            elif self._surplus(model, "deleted") < 0:
                yield Difference(model, f"a row of {model} is never deleted")
        unset = []
        for key in self.usual.rows:
            have, want = self._values(key)
            if key[2] == "changed" and have.total() < want.total():
                unset.append((SET in want, key))
        for _, (model, column, _) in sorted(unset):  # times and ids say least
            yield Difference(model, f"{model}.{column} is never updated")

    def deleted_rows(self) -> Iterator[Difference]:
        for model in self._models():
            if self._surplus(model, "deleted") > 0 and self._surplus(model) <= 0:
                yield Difference(model, f"rows of {model} are deleted that should stay")

    # Too much

    def extra_rows(self, *, only_copies: bool = False) -> Iterator[Difference]:
        """:param only_copies: leave out rows with other values, such as a record of each attempt"""
        for model in self._models():
            values = [self._values(key) for key in self.got.rows if key[::2] == (model, "added")]
            is_copy = all(have.keys() <= want.keys() for have, want in values)
            if self._surplus(model) > max(0, self._surplus(model, "deleted")):
                have, want = self._values((model, "", "added"))
                if is_copy or not only_copies:
                    text = f"{model} gets {have.total()} new rows instead of {want.total()}"
                    yield Difference(model, text.replace(" 1 new rows", " 1 new row"))

    def wrong_numbers(self) -> Iterator[tuple[Difference, Any, Any]]:
        """Yield each column that has changed by another amount, with that and the right amount."""
        for key in self.usual.rows:
            values = self._values(key)
            have, want = (sum(v.size * n for v, n in c.items() if type(v) is Step) for c in values)
            if have and want and have != want:
                text = f"{key[0]}.{key[1]} changes by {have:+} instead of {want:+}"
                yield Difference(key[0], text), have, want

    def wrong_values(self) -> Iterator[tuple[Difference, Counter[Any], Counter[Any]]]:
        for key in self.usual.rows:
            have, want = self._values(key)
            if have != want and have.total() == want.total():
                wrong, right = next(iter(have - want)), next(iter(want - have))
                if type(wrong) is not Step and type(right) is not Step:
                    text = f"{key[0]}.{key[1]} is {wrong[:50]} instead of {right[:50]}"
                    yield Difference(key[0], text), have, want

    def repeats(self) -> Iterator[Repeat]:
        usual = _effects(self.usual)
        for key, events in _effects(self.got).items():
            request = events[0].request
            if request and request.adds_up and key in usual:
                has_keys = all(each.request and each.request.key for each in events)
                count = (lambda sent: len(_distinct(sent))) if has_keys else len
                if (surplus := count(events) - count(usual[key])) > 0:
                    yield Repeat(events, surplus, has_keys, usual[key][0].is_optional)

    def has_void_token(self, events: list[Event]) -> bool:
        """Return whether the first request has an unstored value, and the last a stored one."""
        first, last = (
            {*re.findall(r"[\w-]{6,}", " ".join(each.request.values.values()))}
            for each in (events[0], events[-1])
            if each.request
        )
        old, new = (
            [word in self.got.text for word in a - b] for a, b in [(first, last), (last, first)]
        )
        return bool(old) and not any(old) and any(new)

    def takes_new_path(self, attempt: Attempt) -> bool:
        """Return whether the attempt makes a change at a line where the usual run makes none."""
        known = {e.stack for each in self.usual.attempts for e in each.events if e.is_change}
        return any(event.is_change and event.stack not in known for event in attempt.events)


def _effects(outcome: Outcome) -> dict[tuple[Any, ...], list[Event]]:
    """Return the effects that have arrived, by their subject and call stack."""
    found = defaultdict(list)
    for attempt in outcome.attempts:
        for event in attempt.events:
            if event.is_effect and event.has_arrived:
                found[event.subject, event.stack].append(event)
    return dict(found)


def _distinct(events: list[Event]) -> set[str]:
    return {each.request.key or str(each.request.values) for each in events if each.request}


def _calls(outcome: Outcome) -> Counter[str]:
    mocked = (e.subject for each in outcome.attempts for e in each.events if e.is_mocked)
    return Counter(mocked) + Counter(name for name, _ in outcome.calls.elements())
