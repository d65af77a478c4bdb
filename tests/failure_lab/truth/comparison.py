"""Checks what Sekali reports against the journal.

Each check yields one line for each false report, and is named for what must be true.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from io import StringIO

from django.contrib.auth.models import Group
from django.core.management import call_command

from operations.models import Operation
from operations.observability import metrics
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.diagnostics.figures.history import history
from tests.failure_lab.truth.runbook_operator import says_finished

#: The outcomes of an attempt whose worker was ended.
UNFINISHED = ("lost", "interrupted")


@dataclass
class Attempt:
    """As ``sekali calls show`` shows it."""

    began_at: float
    ended_at: float
    outcome: str


@dataclass
class Letter:
    """Whether each of its two reports says that the function had finished."""

    created_at: float
    page_says_finished: bool
    preview_says_finished: bool


@dataclass
class Call:
    """A link that is sent twice has two calls with the same ``task_id``."""

    task_id: str
    kind: str
    state: str
    attempts: list[Attempt]
    letters: list[Letter]


@dataclass
class Evidence:
    """
    :param runs: the journal
    :param committed: the ids of the runs whose write is in the database
    :param deaths: the periods in which the drill has ended a worker. It may begin jobs meanwhile
    :param attempts_total: that metric, by kind and outcome
    :param letters_total: that metric, by kind
    """

    runs: list
    committed: set[str]
    deaths: list[tuple[float, float]]
    calls: list[Call]
    attempts_total: Counter
    letters_total: Counter

    def attempt_of(self, run):
        """The attempt during which the run began. All processes here have the same clock."""
        attempts = [attempt for call in self.calls_of(run) for attempt in call.attempts]
        return next(
            (one for one in attempts if one.began_at <= run.started_at <= one.ended_at), None
        )

    def has_finished(self, run):
        """Whether it has returned, and its write has stayed."""
        return run.ending == "returned" and run.id in self.committed

    def died_after(self, run):
        """Whether the run's worker was ended before it could store how the run had ended."""
        attempt = self.attempt_of(run)
        return bool(attempt and attempt.outcome in UNFINISHED) and any(
            attempt.began_at <= end and start <= attempt.ended_at for start, end in self.deaths
        )

    def calls_of(self, run):
        return [call for call in self.calls if call.task_id == run.task_id]

    def runs_of(self, call):
        return [run for run in self.runs if self.attempt_of(run) in call.attempts]


def gather(drill):
    totals = defaultdict(Counter)
    for sample in operation_metrics.attempts():
        if sample.metric is metrics.ATTEMPTS:
            totals["attempts"][sample.labels[:2]] += sample.value
        elif sample.metric is metrics.DEAD_LETTERS:
            totals["letters"][sample.labels[0]] += sample.value
    return Evidence(
        drill.journal.runs(),
        set(Group.objects.values_list("name", flat=True)),
        drill.deaths,
        [_call(row) for row in Operation.objects.all()],
        +totals["attempts"],
        +totals["letters"],
    )


def _call(row):
    events = history(row)
    starts = [event for event in events if event.what == "attempt began"]
    ends = [event for event in events if event.what.startswith("attempt ended: ")]
    attempts = [
        Attempt(start.at.timestamp(), end.at.timestamp(), end.what.rpartition(" ")[2])
        for start, end in zip(starts, ends, strict=True)
    ]
    letters = [_letter(letter) for letter in row.letters.all()]
    return Call(row.payload["celery"]["id"], row.kind, row.state, attempts, letters)


def _letter(letter):
    def says_so(*arguments):
        call_command(
            "sekali", "dead-letters", *arguments, str(letter.pk), stdout=(output := StringIO())
        )
        return says_finished(output.getvalue())

    on_page = says_so("show")
    in_preview = says_so("replay", "--dry-run") if letter.state == "open" else on_page
    return Letter(letter.created_at.timestamp(), on_page, in_preview)


def each_start_is_recorded(evidence):
    taken = set()
    for run in evidence.runs:
        attempt = evidence.attempt_of(run)
        if attempt is None or id(attempt) in taken:
            yield f"{run.job} began at {run.started_at}, and has no attempt for that"
        taken.add(id(attempt))


def each_outcome_is_that_of_its_run(evidence):
    """Only a lost lease may fail a function that has returned."""
    for run in evidence.runs:
        if (attempt := evidence.attempt_of(run)) and not evidence.died_after(run):
            possible = {"returned": ["done"], "raised": ["dead"], "": []}[run.ending]
            if run.ending == "returned" and run.job.endswith("leased"):
                possible.append("dead")
            if run.job.endswith("atomic_leased") and run.id not in evidence.committed:
                possible.append("interrupted")
            if attempt.outcome not in possible:
                yield f"{run.job} has {run.ending or 'not ended'}, and is called {attempt.outcome}"


def done_means_returned(evidence):
    for call in evidence.calls:
        if call.state == "done" and not any(map(evidence.has_finished, evidence.runs_of(call))):
            yield f"{call.kind} {call.task_id} is done, and its function has not finished"


def a_letter_says_whether_its_function_had_finished(evidence):
    for call in evidence.calls:
        for letter in call.letters:
            earlier = [run for run in evidence.runs_of(call) if run.started_at < letter.created_at]
            if earlier and evidence.died_after(earlier[-1]):
                continue
            truth = bool(earlier) and evidence.has_finished(earlier[-1])
            if (letter.page_says_finished, letter.preview_says_finished) != (truth, truth):
                yield f"{call.kind} {call.task_id} has {letter}, and the truth is {truth}"


def the_metrics_count_the_same(evidence):
    """As the history and the letters, which the other checks compare with the journal."""
    calls, labels = evidence.calls, {"interrupted": "revoked"}
    attempts = Counter(
        (call.kind, labels.get(attempt.outcome, attempt.outcome))
        for call in calls
        for attempt in call.attempts
    )
    letters = Counter(call.kind for call in calls for _ in call.letters)
    if (attempts, letters) != (evidence.attempts_total, evidence.letters_total):
        yield f"{evidence.attempts_total} and {evidence.letters_total} for {attempts} and {letters}"


def no_finished_function_runs_again(evidence):
    """A job's next start may belong to another call, if a link was sent twice."""
    finished = set()
    for run in evidence.runs:
        if run.job in finished:
            yield f"{run.job} began again at {run.started_at}"
        is_atomic = any("atomic" in call.kind for call in evidence.calls_of(run))
        is_excused = evidence.died_after(run) and not is_atomic
        if evidence.has_finished(run) and not is_excused:
            finished.add(run.job)


CHECKS = (
    each_start_is_recorded,
    each_outcome_is_that_of_its_run,
    done_means_returned,
    a_letter_says_whether_its_function_had_finished,
    the_metrics_count_the_same,
    no_finished_function_runs_again,
)


def false_reports(evidence):
    """The lines of each check that has found something."""
    found = {check.__name__: list(check(evidence)) for check in CHECKS}
    return {name: lines for name, lines in found.items() if lines}
