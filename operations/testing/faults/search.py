"""Chooses the faults for one test, and reports the harm that a second run confirms."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from operations.testing.faults import failures, kills, races
from operations.testing.faults.comparison import Comparison
from operations.testing.faults.fault import Fault, Harm
from operations.testing.faults.records import Attempt, Outcome
from operations.testing.faults.report import Finding, Tally
from operations.testing.faults.run import Run

#: A fault strikes only in the first rounds of a loop.
_MOST_VISITS = 2
#: The most faults for one task or view in one test.
_MOST_FAULTS = 16
#: How many tests, each with another path or an inconclusive run, try one fault at one place.
_MOST_TRIES = 3


class Search:
    """:param seen: the faults that all tests have tried, and the harm that they have found"""

    def __init__(self, test: str, run_test: Callable[..., Run], tally: Tally, seen: Counter[Any]):
        self._test, self._run_test, self._tally, self._seen = test, run_test, tally, seen
        #: The runs that show the right result, by the episode and attempt of their second call.
        self._references: dict[Any, list[Run]] = {}

    def explore(self) -> None:
        tally, plain = self._tally, self._run_test(None)
        self._references[None] = [plain]
        if plain.doubt or not plain.outcomes:
            tally.doubt(plain.doubt or "the test doesn't reach its task or POST again", self._test)
        plan = list(_plan(plain.outcomes))
        # Code in which no fault can strike, such as an atomic task with a lock, counts as tried.
        attempts = {attempt for outcome in plain.outcomes for attempt in outcome.attempts}
        for attempt in filter(_has_ended, attempts - {fault.attempt for _, fault in plan}):
            self._note_tried(attempt)
        by_name = defaultdict(list)
        for path, fault in plan:
            if self._is_new(path, fault):
                by_name[fault.attempt.name].append((path, fault))
        for new in by_name.values():
            if (count := min(len(new), _MOST_FAULTS)) < len(new):
                tally.doubt(f"a task or view gets only {count} of its faults", self._test)
            for path, fault in (new[n * len(new) // count] for n in range(count)):
                if self._is_new(path, fault):
                    self._visit(path, fault)

    def _is_new(self, path: Any, fault: Fault) -> bool:
        seen, (sort, place) = self._seen, _keys(fault)
        is_named = seen["harm", place] or (fault.is_fallback and seen["harm", sort])
        return not (is_named or seen[place, path] or seen[place] >= _MOST_TRIES)

    def _visit(self, path: Any, fault: Fault) -> None:
        tally, seen, (sort, place) = self._tally, self._seen, _keys(fault)
        tally.counts["faults"] += 1
        harm, doubt = self._try(fault)
        seen.update([place] if doubt else [place, (place, path)])
        if doubt:
            tally.doubt(doubt, self._test)
            return
        self._note_tried(fault.attempt)
        if harm:
            # Faults at several lines of one task or view may show the same harm.
            same = fault.attempt.name, harm.sort, harm.subject
            if not seen[same]:
                tally.add(_finding(fault, harm, self._test))
            seen.update([("harm", place), ("harm", sort), same])

    def _note_tried(self, attempt: Attempt) -> None:
        (self._tally.tried if attempt.kind else self._tally.views).add(attempt.name)

    def _try(self, fault: Fault) -> tuple[Harm | None, str]:
        """Return the fault's harm, or why the result is inconclusive."""
        run = self._run_test(fault)
        if not run.victim and not run.doubt:
            return None, "the test takes another path in each run"
        # A first judgement spares most faults the further runs.
        harm, doubt = self._judge(fault, run, 1)
        if harm:
            harm, doubt = self._judge(fault, run, 2)
        if not harm:
            return None, doubt
        if fault.id_of(harm) in self._tally.findings:
            return harm, ""
        again, _ = self._judge(fault, self._run_test(fault, moves_clock=True), 2)
        if again and (again.sort, again.subject) == (harm.sort, harm.subject):
            return harm, ""
        return None, "a second run doesn't confirm the harm"

    def _judge(self, fault: Fault, run: Run, count: int) -> tuple[Harm | None, str]:
        if run.doubt or len(run.outcomes) <= fault.episode:
            return None, run.doubt  # without a doubt, the fault has found the code protected
        other = fault.reference()
        references = self._references.setdefault(other and (fault.episode, fault.index), [])
        while len(references) < count:
            references.append(self._run_test(other))
        reached = min(len(each.outcomes) for each in (run, *references))
        if reached <= fault.episode:
            return None, references[-1].doubt or "the test takes another path in each run"
        last = reached - 1 if fault.includes_next else fault.episode
        compared = Comparison(run.outcomes[last], [each.outcomes[last] for each in references])
        if not compared.is_steady:
            return None, "the test has another result in each run"
        harm = fault.judge(run, compared)
        return harm, "" if harm else run.doubt


def _keys(fault: Fault) -> tuple[Any, Any]:
    """Identify the sort of fault for this task or view, and the fault itself."""
    sort = type(fault), fault.attempt.name
    return sort, (*sort, fault.event.place)


def _has_ended(attempt: Attempt) -> bool:
    """Return whether a view has succeeded, or a call is done or refused."""
    return attempt.state == "done" or (attempt.state == "failed" and bool(attempt.kind))


def _plan(outcomes: list[Outcome]) -> Iterator[tuple[Any, Fault]]:
    """Yield each fault, with a value that is equal for a test that takes the same path."""
    for episode, outcome in enumerate(outcomes):
        later = [attempt for each in outcomes[episode : episode + 2] for attempt in each.attempts]
        for index, attempt in enumerate(outcome.attempts):
            if not _has_ended(attempt):
                continue
            changes = frozenset(e.place[:3] for e in attempt.events if e.is_change and e.is_inner)
            tasks = frozenset(each.name for each in later if each.kind)
            for fault in (
                *failures.plan(episode, index, attempt),  # first, to learn what is optional
                *kills.plan(episode, index, attempt),
                *races.plan(episode, index, attempt),
            ):
                if fault.event.visit <= _MOST_VISITS:
                    yield (changes, tasks), fault


def _finding(fault: Fault, harm: Harm, test: str) -> Finding:
    id = fault.id_of(harm)
    name, text = fault.attempt.name, f"If {fault.text}, {harm.text}."
    file, line, _ = fault.site
    # If the line is in a helper function, also name the line of the task or view that calls it.
    own = [each for each in fault.event.stack if f"{each.function}.".startswith(f"{name}.")]
    via = f"{own[0].file}:{own[0].line}" if own and own[0].function != fault.site.function else ""
    return Finding(id, harm.sort, name, file, line, via, text, harm.fix, test, fault.is_note)
