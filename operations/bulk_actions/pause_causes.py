"""Why a bulk action is paused: a code and a subject for the program, and a sentence for people.

Releases up to 0.14 store only the sentence, in ``pause_reason``, and leave ``pause_cause`` as it
was. So a stored cause counts only while its sentence is still the one in ``pause_reason``.
"""

import re
from typing import Any, NamedTuple

from django.db.models import F, Func, JSONField, Q

from operations.choices import RunState
from operations.models import ReplayRun

PERSON, KIND, DEPENDENCY = "person", "kind", "dependency"

_SENTENCES = {
    PERSON: "By {}.",
    KIND: "The kind {} is paused. Resume it first.",
    DEPENDENCY: "The circuit breaker of {} is open.",
}
#: The sentences that earlier releases have stored without a code.
_RELEASED = {
    PERSON: "^By (.*).",
    KIND: "^The kind ([!-~]+) is paused. Resume it first.$",
    DEPENDENCY: "^The circuit breaker of (.+) is open.$",
}
#: Selects the bulk actions that were paused for a task, an operation or a dependency.
IS_TEMPORARY = Q(
    pause_cause__code__in=[KIND, DEPENDENCY],
    pause_cause__sentence=Func(F("pause_reason"), function="to_jsonb", output_field=JSONField()),
) | Q(pause_reason__regex=f"{_RELEASED[KIND]}|{_RELEASED[DEPENDENCY]}")


class Cause(NamedTuple):
    sentence: str
    code: str = ""
    subject: str = ""

    def columns(self) -> dict[str, Any]:
        return {"pause_reason": self.sentence, "pause_cause": self._asdict()}


def cause(code: str, subject: str) -> Cause:
    return Cause(_SENTENCES[code].format(subject), code, subject)


def subject_of(run: ReplayRun, code: str) -> str | None:
    """Return who or what has paused the bulk action, or None unless its pause has this code."""
    if run.state != RunState.PAUSED:
        return None
    if (stored := run.pause_cause) and stored["sentence"] == run.pause_reason:
        return stored["subject"] if stored["code"] == code else None
    found = re.match(_RELEASED[code], run.pause_reason)
    return found[1] if found else None
