"""Judges a call that a kill or an error has interrupted, after its reruns, retries and replay."""

from django.db import IntegrityError

from operations.testing.faults.comparison import Comparison, Difference, Repeat
from operations.testing.faults.effects import Request
from operations.testing.faults.fault import Fault, Harm
from operations.testing.faults.records import Attempt
from operations.testing.faults.run import Run

TOGETHER = "Call delay() inside the transaction, and leave the rest to that task (guides/tasks.md)."
_RECORD_LAST = (
    "Record the work only after its effect, and commit the status together with the next delay() "
    "(guides/habits.md)."
)
_KEEP_STATUS = "Change the status only when the service has said yes or no (guides/habits.md)."
_LEASE = "Use @leased instead of a flag in the cache, which a kill leaves set (guides/leases.md)."
_ATOMIC = 'Give the task the option "atomic", so that its writes commit once (guides/habits.md).'
_CONDITIONAL = (
    "Update the status conditionally, in one transaction with the writes that depend on it "
    "(guides/habits.md)."
)
_NOT_ATOMIC = 'Give a task with an outside effect "rerun_lost", never "atomic" (guides/habits.md).'
_SAVE_FIRST = "Save the key or token in a row before you call delay() (guides/habits.md)."
_KEY = (
    "Send an idempotency key that is built from the row. If the service takes none, choose between "
    "a rare repeat and a dead letter (guides/habits.md)."
)
_ONE_EFFECT = "Give each task one effect, and call delay() for each (guides/habits.md)."


def attempts_of_victim(run: Run) -> list[Attempt]:
    return [each for each in run.attempts if run.victim and each.id == run.victim.id]


def judge(fault: Fault, run: Run, compared: Comparison) -> Harm | None:
    attempts = attempts_of_victim(run)
    return (
        _lost(fault, attempts, compared)
        or (None if _is_only_replayed(attempts) else _wrong_rows(fault, attempts[-1], compared))
        or next(filter(None, (_repeated(run, each, compared) for each in compared.repeats())), None)
    )


def _is_only_replayed(attempts: list[Attempt]) -> bool:
    """Return whether only a person has repeated the call. That person decides about repeats."""
    return all(attempt.is_replay for attempt in attempts[1:])


def last_of(fault: Fault, differences: list[Difference]) -> Difference:
    """Choose what the attempt does last, so that each fault with the same cause names the same."""
    order = {event.subject: n for n, event in enumerate(fault.attempt.events) if event.is_change}
    return max(differences, key=lambda each: order.get(each.subject, -1))


def _atomic_or(fix: str, attempt: Attempt) -> str:
    """Never advise ``atomic`` around an effect, or an undeclared mock, which may move money."""
    requests = [event.request for event in attempt.events if event.request]
    return fix if any(each.is_effect or each.via == "unknown" for each in requests) else _ATOMIC


def _lost(fault: Fault, attempts: list[Attempt], compared: Comparison) -> Harm | None:
    last = attempts[-1]
    is_stuck = last.state == "dead" and isinstance(last.error, IntegrityError)
    if not is_stuck and (last.state != fault.attempt.state or compared.has_open_calls):
        return None
    if compared.takes_new_path(last):  # the task has its own way to recover
        return None
    lost = [*compared.lost_calls(), *compared.lost_effects(), *compared.lost_rows()]
    if not any(event.is_change for event in last.events):
        lost += [difference for difference, _, _ in compared.wrong_values()]
    if not lost:
        return None
    subject, text = last_of(fault, lost)
    if is_stuck:
        text = f"each later attempt, also a replay, fails with an IntegrityError, and {text}"
    else:
        text = f"the {'replay' if last.is_replay else 'call'} ends as done, but {text}"
    fix = _atomic_or(_RECORD_LAST, fault.attempt)
    if fault.event.callbacks:
        fix = TOGETHER
    elif fault.event.type == "cache":
        fix = _LEASE
    elif any(map(compared.takes_new_path, attempts)):
        fix = _KEEP_STATUS
    return Harm("lost", subject, text, fix)


def _wrong_rows(fault: Fault, last: Attempt, compared: Comparison) -> Harm | None:
    if last.state != fault.attempt.state:
        return None
    usual_attempts = sum(each.name == last.name for each in compared.usual.attempts)
    wrong = list(compared.extra_rows(only_copies=True))
    for difference, have, want in compared.wrong_numbers():
        is_count = 0 < want <= usual_attempts and may_count_attempts(fault.attempt)
        if abs(have) > abs(want) and not is_count:
            wrong.append(difference)
    if not wrong:
        return None
    order = [event.subject for event in fault.attempt.events if event.is_change]
    subject, text = min(wrong, key=lambda each: [*order, each.subject].index(each.subject))
    return Harm("rows", subject, text, _atomic_or(_CONDITIONAL, fault.attempt))


def may_count_attempts(attempt: Attempt) -> bool:
    """Return whether adding 1 to a column may be a count of attempts, beside the actual work."""
    work = {e.stack for e in attempt.events if e.is_change or e.type == "request"}
    return len(work) > 1


def _repeated(run: Run, repeat: Repeat, compared: Comparison) -> Harm | None:
    assert run.victim is not None
    first, attempts = repeat.events[0], attempts_of_victim(run)
    request, is_atomic = first.request, run.victim.kind.atomic
    assert request is not None
    name = first.label
    if repeat.has_keys:
        text = f"{name} goes out again with another idempotency key"
        return Harm("repeated", first.subject, text, _SAVE_FIRST)
    if compared.has_void_token(repeat.events) and not first.has_failed:
        text = f"{name} goes out twice, first with a value that is no longer in the database"
        is_atomic_task = is_atomic and run.victim.kind.task
        return Harm("repeated", first.subject, text, _NOT_ATOMIC if is_atomic_task else _SAVE_FIRST)
    if _is_only_replayed(attempts) or repeat.is_optional:
        return None
    if _may_look_up(attempts[-1], repeat):
        run.doubt = "the task may ask the service before it repeats a request, but a mock answers"
        return None
    if is_atomic and first in run.victim.events:
        text = f"the task rolls back and runs again, so {name} goes out twice"
        return Harm("repeated", first.subject, text, _fix_for_atomic(run.victim, request))
    if repeat.surplus > 1 or not (run.victim.is_killed or any(e.has_failed for e in repeat.events)):
        text = f"{name} goes out again, although it had succeeded"
        is_own = any(first in attempt.events for attempt in attempts)
        fix = _ONE_EFFECT if is_own else _atomic_or(_CONDITIONAL, run.victim)
        return Harm("repeated", first.subject, text, fix)
    if request.via == "mail":  # no mail server takes a key
        return None
    return Harm("repeated", first.subject, f"{name} goes out twice, without a key", _KEY)


def _fix_for_atomic(attempt: Attempt, request: Request) -> str:
    if not attempt.kind.task:  # an operation has no ``rerun_lost``
        return _KEY
    return _NOT_ATOMIC if request.via == "mail" else f"{_NOT_ATOMIC} Also send an idempotency key."


def _may_look_up(attempt: Attempt, repeat: Repeat) -> bool:
    """Return whether the attempt reads from the same service before it repeats the effect."""
    effect = repeat.events[0].request
    for event in attempt.events:
        if event in repeat.events:
            return False
        service = event.request and not event.is_effect and event.request.service
        if service and effect and service == effect.service:
            return True
    return False
