"""Collects the findings and counts of a session, also from xdist's workers, and prints them."""

import os
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import astuple, dataclass, field
from typing import Any

#: Lost work and wrong rows come first.
_ORDER = ("lost", "rows", "race", "crash", "repeated")
_SETS = ("tasks", "ran", "tried", "views", "mocks", "used_patterns")


@dataclass(frozen=True)
class Finding:
    #: What ``sekali_accepted`` lists. One cause has one id, which contains no line number.
    id: str
    sort: str
    name: str
    file: str
    line: int
    via: str
    text: str
    fix: str
    test: str
    is_note: bool

    def lines(self) -> Iterator[str]:
        place = f"{os.path.relpath(self.file or '.')}:{self.line}"
        place += f", called at {os.path.relpath(self.via)}" if self.via else ""
        yield f"{'Note: ' * self.is_note}{self.name} ({place})"
        for text in (self.text, f"Fix: {self.fix}", f"Test: {self.test}", f"Id: {self.id}"):
            yield from _wrapped(text, "    ")


@dataclass
class Tally:
    findings: dict[str, Finding] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    #: By cause, the test of each inconclusive run.
    doubts: dict[str, list[str]] = field(default_factory=dict)
    #: The tests that aren't run again, each with the server that it has tried to reach.
    connecting: dict[str, str] = field(default_factory=dict)
    #: The project's durable tasks, those that a passing test ran, and those that got a fault.
    tasks: set[str] = field(default_factory=set)
    ran: set[str] = field(default_factory=set)
    tried: set[str] = field(default_factory=set)
    views: set[str] = field(default_factory=set)
    #: The undeclared mocks that tasks have called, and the declarations that have matched a call.
    mocks: set[str] = field(default_factory=set)
    used_patterns: set[str] = field(default_factory=set)

    def add(self, finding: Finding) -> None:
        known = self.findings.get(finding.id)
        if known is None or known.is_note > finding.is_note:
            self.findings[finding.id] = finding

    def doubt(self, cause: str, test: str) -> None:
        self.doubts.setdefault(cause, []).append(test)

    def as_data(self) -> dict[str, Any]:
        """Return plain values, which xdist can send."""
        data: dict[str, Any] = {name: sorted(getattr(self, name)) for name in _SETS}
        data |= {"counts": dict(self.counts), "doubts": self.doubts, "connecting": self.connecting}
        return data | {"findings": list(map(astuple, self.findings.values()))}

    def merge(self, data: dict[str, Any]) -> None:
        for name in _SETS:
            getattr(self, name).update(data[name])
        self.counts.update(data["counts"])
        self.connecting |= data["connecting"]
        for cause, tests in data["doubts"].items():
            self.doubts.setdefault(cause, []).extend(tests)
        for values in data["findings"]:
            self.add(Finding(*values))

    def unaccepted(self, accepted: Iterable[str]) -> list[Finding]:
        """Return the open findings, most serious first, and then the notes."""
        found = [each for each in self.findings.values() if each.id not in accepted]
        return sorted(found, key=lambda each: (each.is_note, _ORDER.index(each.sort), each.id))

    def summary(self, accepted: dict[str, str], declared: list[str]) -> Iterator[str]:
        shown, counts = self.unaccepted(accepted), self.counts
        for finding in shown:
            yield from (*finding.lines(), "")
        notes = sum(each.is_note for each in shown)
        yield (
            f"{_count(len(shown) - notes, 'open finding')}, {_count(notes, 'note')}, "
            f"{len(self.findings) - len(shown)} accepted."
        )
        tasks = self.tasks | self.ran
        yield from _wrapped(
            f"Tried {len(self.tried & tasks)} of {_count(len(tasks), 'durable task')} and "
            f"{_count(len(self.views), 'view')}, with {_count(counts['faults'], 'fault')} in "
            f"{_count(counts['runs'], 'extra run')} of {_count(counts['tests'], 'test')}."
        )
        if not tasks:
            yield "This project has no durable task. Do its tests import make_durable(app)?"
        connecting = [f"{test} ({server})" for test, server in self.connecting.items()]
        for title, names in (
            ("Tasks that no passing test ran", tasks - self.ran),
            ("Tasks that ran, but got no conclusive fault", self.ran - self.tried),
            ("Tests not run again, because they tried to reach another server", connecting),
            ("Mocks that tasks called, and that sekali_effects doesn't declare", self.mocks),
            ("In sekali_effects, but never called", {*declared} - self.used_patterns),
            ("In sekali_accepted, but not found", accepted.keys() - self.findings.keys()),
        ):
            if names:
                yield f"{title} ({len(names)}):"
                yield from _wrapped(", ".join(sorted(names)), "    ")
        if self.doubts:
            yield f"Inconclusive runs ({sum(map(len, self.doubts.values()))}):"
        for cause, tests in sorted(self.doubts.items(), key=lambda each: -len(each[1])):
            yield f"    {len(tests)}: {cause}, as in {tests[0]}"
        caveat = "This is no proof: faults strike only on the paths that your tests take."
        yield caveat if self.tried or self.views else "Nothing was audited."


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _wrapped(text: str, indent: str = "") -> list[str]:
    options: Any = {"break_long_words": False, "break_on_hyphens": False}
    return textwrap.wrap(text, 100, initial_indent=indent, subsequent_indent=indent, **options)
