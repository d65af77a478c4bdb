"""What a check reports."""

import glob
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlencode

from operations.formats import celery_kinds

RUNBOOK = (Path(__file__).parent / "runbook").resolve()
#: A merged finding that would get too long keeps this many added sentences, and counts the rest.
_ADDED = 3
#: The checks of the servers without which no call starts.
DATABASE, BROKER = SERVERS = "database", "broker"


@dataclass(frozen=True)
class Calls:
    """The calls that a finding is about.

    :param of_operations: without ``kind``, whether they are calls of operations or of Celery tasks
    :param cause: the signature of their dead letters, which are then listed instead of the calls
    """

    state: str
    kind: str = ""
    queue: str = ""
    of_operations: bool = False
    cause: str = ""

    @property
    def model(self) -> str:
        """Return the name of the model whose admin list shows these calls."""
        return "deadletter" if self.cause else "operation"

    @property
    def query(self) -> str:
        """Return the query string that selects these calls in the admin's list."""
        if self.cause:
            return urlencode({"group": self.cause, "kind": self.kind})
        values = {"state": self.state, "kind": self.kind, "queue": self.queue}
        return urlencode({name: value for name, value in values.items() if value})

    @property
    def command(self) -> str:
        """Return the management command that lists these calls."""
        if self.cause:
            options = ["--cause", self.cause, "--task", celery_kinds.readable(self.kind)]
            return f"manage.py sekali dead-letters list {shlex.join(options)}"
        name = celery_kinds.task_name(self.kind)
        words = [glob.escape(name)] if name else []
        words += ["--state", self.state, *(["--queue", self.queue] if self.queue else [])]
        if name == self.kind and (name or self.of_operations):
            words.append("--operations")
        return f"manage.py sekali calls list {shlex.join(words)}"


@dataclass(frozen=True)
class Finding:
    """A problem that a check has found.

    :param action: what to do about the problem, with commands
    :param runbook: the name of the problem's page in the runbook
    :param advice: the finding is a suggestion, which does not fail ``manage.py doctor``
    :param needs_decision: ``doctor --json`` includes the finding even if it is advice
    :param subject: a stable name for the problem, whose text may change. People are notified only
        of problems with a subject, and these must quote no arguments
    :param page: the name of the model whose admin page tells more, and optionally a primary key
    :param hides_others: the check may have missed other problems, so none counts as resolved
    :param stands_for: like ``hides_others``, but only for subjects that begin with these words
    :param facts: names for what is reported. Checks that see the same problem use the same names
    :param addition: the sentence that is kept if other findings report all of ``facts``
    :param tasks: the tasks that pages must not call healthy, if their own figures don't show why
    :param action_on_page: replaces an ``action`` that advises a command, where a page has a button
    :param is_over: no affected call is open or dead, so the overview omits the finding
    :param is_muted: an operator has muted the problem, so the overview omits the finding
    :param problem_in_notice: in a notification, replaces a ``problem`` that may quote arguments
    :param is_delay: calls start too slowly, which a failure of one of ``SERVERS`` would explain
    """

    problem: str
    action: str
    runbook: str = ""
    advice: bool = False
    subject: str = ""
    page: tuple[str, ...] = ("overview",)
    hides_others: bool = False
    stands_for: str = ""
    calls: Calls | None = None
    facts: tuple[str, ...] = ()
    addition: str = ""
    tasks: tuple[str, ...] = ()
    action_on_page: str = ""
    needs_decision: bool = False
    is_over: bool = False
    is_muted: bool = False
    problem_in_notice: str = ""
    is_delay: bool = False

    @property
    def failed_servers(self) -> set[str]:
        """Those of ``SERVERS`` that the ``facts`` report as down or read-only."""
        return set(SERVERS).intersection(self.facts)


def merged(report: Mapping[str, list[Finding]]) -> list[tuple[str, Finding]]:
    """Return each problem once, with the name of its check. A failed server comes first.

    A finding whose ``facts`` are all reported already is merged into the finding that reported its
    first fact. The result is advice only if both are, so that it agrees with doctor's exit code.
    """
    groups: list[tuple[str, list[Finding]]] = []
    by_fact: dict[str, list[Finding]] = {}
    # Take these two checks last. They see only symptoms, so other findings should lead a merge.
    for name in sorted(report, key=lambda each: each in ("operations", "dead letters")):
        for finding in report[name]:
            if finding.facts and by_fact.keys() >= set(finding.facts):
                by_fact[finding.facts[0]].append(finding)
            else:
                groups.append((name, group := [finding]))
                by_fact = dict.fromkeys(finding.facts, group) | by_fact
    order = list(report)
    groups.sort(key=lambda each: (not each[1][0].failed_servers, order.index(each[0])))
    return [(name, _joined(*group)) for name, group in groups]


def _joined(first: Finding, *others: Finding) -> Finding:
    added = [each.addition for each in others if each.addition]
    if len(added) > _ADDED + 1:
        added[_ADDED:] = [f"{len(added) - _ADDED:,} more are affected."]
    is_advice = all(each.advice for each in (first, *others))
    all_calls = [each.calls for each in (first, *others) if each.calls]
    calls = next(iter(all_calls), None)
    if calls and calls.kind and any(each.kind != calls.kind for each in all_calls):
        # The admin's list filters by at most one task, so link to the calls of all tasks.
        calls = Calls(calls.state, of_operations=not celery_kinds.is_task(calls.kind))
    return replace(first, problem=" ".join([first.problem, *added]), advice=is_advice, calls=calls)
