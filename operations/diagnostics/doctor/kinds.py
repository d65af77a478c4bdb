"""The health of each kind, from its controls, backlog, recent attempts, breakers and workers."""

from collections.abc import Iterator
from dataclasses import dataclass

from operations.controls import backlog, pauses
from operations.dead_letters import groups
from operations.dependencies import registered
from operations.diagnostics.doctor.finding import Finding
from operations.diagnostics.figures import kind_history, kind_status, queues
from operations.kinds import registry
from operations.models import LetterGroup
from operations.observability.durations import duration
from operations.states import unknown_kinds
from sekali.celery_kinds import CELERY_PREFIX

#: Seconds within which an operation should start that lacks only a worker.
START_TIME = 300
#: A kind is failing when more than this fraction of its recent attempts raised an error.
FAILING = 0.1


@dataclass(frozen=True)
class KindHealth:
    """The state of one kind, from which its symptoms and findings are derived.

    :param recent: the attempts of the last five minutes
    :param breakers: the state of each dependency's circuit breaker
    :param has_worker: False if it has work for a queue that nobody consumes
    """

    status: kind_status.KindStatus
    recent: kind_history.Activity
    breakers: dict[str, str]
    has_worker: bool
    has_letters: bool

    @property
    def error_rate(self) -> str:
        return f"{self.recent.errors / self.recent.attempts:.1%}" if self.recent.attempts else "-"

    @property
    def worker_wait(self) -> str:
        return duration(self.status.worker_wait) if self.status.worker_wait else "-"

    @property
    def symptoms(self) -> list[str]:
        """What is wrong, the worst first."""
        status = self.status
        found = {
            "no worker": not self.has_worker,
            "dependency down": {"open", "half-open"} & set(self.breakers.values()),
            "failing": self.recent.errors > FAILING * self.recent.attempts,
            "overloaded": status.shedding,
            "delayed": status.worker_wait > START_TIME,
            "paused": status.paused or status.paused_by or "paused" in status.held,
            "not accepting": not status.accepting,
            "recovering": "recovering" in self.breakers.values(),
            "retrying": self.recent.errors and "retry" in status.held,
            "dead letters": self.has_letters,
            "unknown": "unknown" in self.breakers.values(),
        }
        return [name for name, applies in found.items() if applies]

    def findings(self) -> Iterator[Finding]:
        """The symptoms that no other check reports."""
        name = self.status.kind.removeprefix(CELERY_PREFIX)
        waiting = f"Backlog: {self.status.pending:,}."
        is_over = not (self.has_letters or self.status.pending or self.status.running)
        findings = {
            "failing": Finding(
                f"{self.error_rate} of the recent attempts of {name} failed.",
                "Nothing is left to repair. The admin has the errors of those attempts."
                if is_over
                else "See the errors of its retrying and dead operations in the admin.",
                "retry-storm" if self.breakers else "bad-deploy",
                advice=is_over,
            ),
            "overloaded": Finding(f"{name} is shedding load. {waiting}", "Add workers.", "backlog"),
            "delayed": Finding(
                f"An operation of {name} has waited for {self.worker_wait}. {waiting}",
                "Nothing holds it back but the lack of a free worker. Add workers for its queue.",
                "backlog",
            ),
            "paused": Finding(
                f"{name} is {pauses.describe(self.status)}. {waiting}",
                f"To resume it: {'; '.join(map(pauses.resume_command, self.status.paused_by))}",
                "backlog",
                advice=self.status.paused_until is not None,
            ),
            "not accepting": Finding(
                f"{name} refuses new operations.",
                f"To accept them: manage.py kinds accept {name} --reason '...'",
                "backlog",
            ),
        }
        if not self.status.paused:  # the paused queue or task has a finding of its own
            del findings["paused"]
        return (findings[symptom] for symptom in self.symptoms if symptom in findings)


def examine_kinds() -> list[KindHealth]:
    """Every registered kind: those with symptoms first, then the busiest."""
    with backlog.Snapshot().shared():
        unserved = {kind for each in queues.statuses() if each.is_unserved for kind in each.kinds}
        statuses = kind_status.list_kinds()
    breakers = {}
    for dependency in registered({name for one in registry.kinds() for name in one.dependencies}):
        breaker = dependency.breaker_state()
        breakers[dependency.name] = breaker.state if breaker.shared else "unknown"
    groups.count_changes()
    causes = LetterGroup.objects.filter(open__gt=0).values_list("kinds", flat=True).distinct()
    with_letters = set().union(*causes)
    recent = kind_history.recent()
    found = [
        KindHealth(
            status,
            recent.get(status.kind, kind_history.Activity()),
            {n: breakers[n] for n in registry.get(status.kind).dependencies if n in breakers},
            status.kind not in unserved,
            status.kind in with_letters,
        )
        for status in statuses
    ]
    return sorted(found, key=lambda k: (-len(k.symptoms), -k.status.pending, -k.recent.attempts))


def check_paused_queues() -> Iterator[Finding]:
    """No queue is paused. A pause that ends by itself is only mentioned."""
    for queue, pause in pauses.of_queues().items():
        yield Finding(
            f"The queue {queue} is {pauses.describe(pause)}.",
            f"To resume it: {pauses.resume_command(pause.key)}",
            "pause",
            advice=pause.paused_until is not None,
        )


def check_unknown_kinds() -> Iterator[Finding]:
    """The workers know the kind of every operation that waits."""
    for kind, number in unknown_kinds.waiting().items():
        backlog = f"{number:,}" + " or more" * (number >= unknown_kinds.MOST_COUNTED)
        problem = f"The workers do not know the kind {kind}. Backlog: {backlog}."
        runbook = "unclaimed-calls" if kind.startswith(CELERY_PREFIX) else ""
        yield Finding(problem, unknown_kinds.remedy(kind), runbook, subject=kind)
