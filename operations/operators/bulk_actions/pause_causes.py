"""Why a bulk action is paused: a code and a subject for the program, and a sentence for people."""

from typing import Any, NamedTuple

from django.db.models import Q

from operations.formats import celery_kinds
from operations.formats.choices import RunState
from operations.models import ReplayRun

PERSON, KIND, DEPENDENCY = "person", "kind", "dependency"

_SENTENCES = {
    PERSON: "By {}.",
    KIND: "The task {} is paused. Resume it first.",
    DEPENDENCY: "The circuit breaker of {} is open.",
}
#: Selects the bulk actions that were paused for a task, an operation or a dependency.
IS_TEMPORARY = Q(pause_cause__code__in=[KIND, DEPENDENCY])


class Cause(NamedTuple):
    sentence: str
    code: str = ""
    subject: str = ""

    def columns(self) -> dict[str, Any]:
        return {"pause_reason": self.sentence, "pause_cause": self._asdict()}


def cause(code: str, subject: str) -> Cause:
    name = celery_kinds.task_name(subject) if code == KIND else subject
    return Cause(_SENTENCES[code].format(name), code, subject)


def subject_of(run: ReplayRun, code: str) -> str | None:
    """Return who or what has paused the bulk action, or None unless its pause has this code."""
    stored = run.pause_cause if run.state == RunState.PAUSED else None
    return stored["subject"] if stored and stored["code"] == code else None
