"""The summary on a call's page: why the call waits or has ended, and what an operator can do.

``situation.html`` shows these values.
"""

from typing import Any

from operations.admin.audit_text import person
from operations.admin.pages import address, relative
from operations.definitions.hidden import Filter
from operations.formats.choices import UNSETTLED, State
from operations.models import DeadLetter, Operation
from operations.models.attempt import INTERRUPTION
from operations.observability.durations import duration
from operations.operators.bulk_actions import interventions, run_again
from operations.operators.diagnostics.figures import blockers, hanging, history, waiting
from operations.operators.tasks import terminating
from operations.store.controls import pauses
from operations.store.controls.pause_set import PauseSet
from operations.store.ending.wait_reasons import REASONS, rank
from sekali import hidden_text

#: The reasons to whose headline the sentence in ``deferred_why`` adds something.
_WITH_WHY = ("retry", "service", "lease_server")


def situation(operation: Operation) -> dict[str, Any]:
    letter = None
    if operation.state == State.DEAD:
        letters = DeadLetter.objects.filter(operation=operation, state__in=UNSETTLED)
        letter = letters.order_by("-pk").first()
    has_ended_badly = operation.state in run_again.STATES
    obstacle = run_again.obstacle(operation) if has_ended_badly else ""
    waits = _waits(operation)
    return {
        "waits": waits,
        "blocked_by": next((one["about"] for one in waits if one["code"] == "blocked"), None),
        "hangs": _hangs(operation),
        "locked_tables": blockers.locked_tables().values()
        if operation.state in (State.PENDING, State.RUNNING)
        else (),
        "cannot_terminate": terminating.obstacle(operation),
        "due": relative(operation.not_before),
        "error": _error(operation, letter),
        "letter": letter,
        "signal": interventions.awaited_signal(operation),
        "can_run_again": has_ended_badly and not obstacle,
        "obstacle": obstacle,
        "successor": not operation.is_open and run_again.successor(operation),
        "predecessor": run_again.predecessor(operation),
    }


def _waits(operation: Operation) -> list[dict[str, Any]]:
    """Describe each reason why the call waits. The first is the page's headline."""
    if operation.state != State.PENDING:
        return []
    if operation.waiting:
        found = [waiting.Reason("suspended", history.waiting_text(operation))]
    else:
        found = sorted(waiting.reasons(operation), key=lambda one: rank(one.code))
    return [
        {
            "code": reason.code,
            "about": reason.about,
            "what": reason.headline,
            "address": address(reason.about),
            "runbook": REASONS[reason.code].runbook,
            "why": history.deferred_why(operation) if reason.code in _WITH_WHY else "",
            "pauses": _pauses(reason.control) if reason.control else [],
        }
        for reason in found
    ]


def _pauses(control: str) -> list[str]:
    """Say who has made each pause that holds the control, and why."""
    sentences = []
    for pause in PauseSet.read().holding(control):
        if author := pauses.author_of(pause, control):
            sentences.append(f"Paused by {person(author)}: {pause.reason}")
        elif pause.reason:
            sentences.append(f"Reason: {pause.reason}")
    return list(dict.fromkeys(sentences))


def _hangs(operation: Operation) -> str:
    for attempt in hanging.attempts() if operation.state == State.RUNNING else ():
        if attempt.id == operation.pk:
            usual = f", and usually takes {duration(attempt.usual)}" if attempt.usual else ""
            return f"It may hang: it has run for {duration(attempt.seconds)}{usual}."
    return ""


def _error(operation: Operation, letter: DeadLetter | None) -> str:
    """Return the redacted error with which the call has ended, or for which it is being retried."""
    error = operation.error or {}
    parts = [error.get("code") or error.get("title"), error.get("detail")]
    if not hidden_text.is_code(error.get("code", "")):
        parts = ["Refused", ": ".join(dict.fromkeys(map(str, filter(None, parts))))]
    if letter:  # prefer the dead letter: the call's error is meant for clients, and says less
        parts = [letter.error_type or letter.category, letter.message]
    elif operation.state == State.PENDING and operation.attempts > operation.retry_base:
        counted = operation.history.exclude(INTERRUPTION).order_by("-epoch")
        last = counted.values_list("error_type", "message").first()
        parts = ["Its last attempt failed", *last] if last and last[0] else []
    *names, message = parts or [""]
    parts = [*names, message and hidden_text.message(str(message))]
    with hidden_text.hiding(False):  # the message was hidden above; keep the error's type or code
        return Filter.of(operation).text(": ".join(str(part) for part in parts if part))
