"""Puts into words the reasons that ``wait_reasons`` gives for a pending call."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from django.db.models import Model
from django.template.defaultfilters import pluralize
from django.utils import timezone

from locks.leases.errors import LeaseUnavailable
from locks.leases.held_leases import held_leases, leases_on
from locks.leases.holding_calls import calls_of
from locks.models import LeaseRow
from operations.definitions import Kind, registry
from operations.definitions.hidden import Filter
from operations.errors import Wait
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.formats.choices import State
from operations.models import KindControl, Operation, Service
from operations.observability.durations import duration
from operations.observability.redaction import HIDDEN
from operations.operators.diagnostics.figures import blockers, held_values, queues
from operations.store.accepting import deployments
from operations.store.claiming import map_calls
from operations.store.controls import backlog, kind_names, pauses, worker_tasks
from operations.store.database.stale_reads import is_session_read_only
from operations.store.ending import stored_wait, wait_reasons
from operations.store.ending.wait_reasons import REASONS
from sekali import hidden_text
from sekali.conf import conf


class Reason(NamedTuple):
    """One reason why a call waits.

    :param code: a key of ``wait_reasons.REASONS``
    :param text: the words for ``manage.py sekali calls show``, whose JSON programs may read
    :param about: a related row, or a model with a list, that pages can link to
    :param subject: what completes the headline, if not ``text``
    :param control: the name of the paused control that holds the call
    """

    code: str
    text: str
    about: Model | type[Model] | None = None
    subject: str = ""
    control: str = ""

    @property
    def headline(self) -> str:
        return REASONS[self.code].headline.format(self.subject or self.text)


_TEXTS = {
    "suspended": "it is suspended",
    "expired": "it has expired, and the dispatcher will cancel it",
    "read_only": "the database is read-only",
    "not_on_worker": "a worker on its queue does not know its kind",
    "worker": "no worker has been free for it yet",
}


def reasons(operation: Operation) -> list[Reason]:
    """Return the reasons why a pending call has not started. A delay comes last."""
    if operation.deployment:
        deployments.refresh()
    kind = registry.find(operation.kind)
    controls = [kind.name] if kind else []
    if kind and kind.task:
        controls.append(QUEUE_CONTROL + queues.of(operation))
    if operation.kind in map_calls.KINDS:
        controls.append(map_calls.inner_kind(operation.kind, operation.payload))
    checks: dict[str, Callable[[], Any]] = {
        "dependency": lambda: kind and backlog.breakers_holding([kind]),
        "batch": lambda: kind and backlog.waits_for_batch(operation.pk, kind),
        "read_only": is_session_read_only,
        "no_worker": lambda: not queues.has_worker(operation),
        "not_on_worker": lambda: stored_wait.is_not_on_worker(operation),
    }
    found = wait_reasons.of_call(operation, kind, controls, checks)
    codes = sorted(found, key=lambda code: code in wait_reasons.DUE_LATER)
    described = [each for code in codes for each in _describe(operation, kind, code, found[code])]
    return _with_blocker(operation, described)


def _describe(operation: Operation, kind: Kind | None, code: str, result: Any) -> Iterator[Reason]:
    if code == "deployment":
        text = f"it belongs to another deployment, {operation.deployment}"
        yield Reason(code, text, subject=operation.deployment or "")
    elif code in wait_reasons.DUE_LATER:
        yield _not_due(operation, code)
    elif kind is None:
        yield _unknown(operation.kind)
    elif code == "scheduled":
        yield _scheduled(operation, kind)
    elif code == "batch":
        yield Reason(code, f"its batch may take {duration(kind.batch_wait)} to fill")
    elif code == "no_worker":
        yield Reason(code, f"no worker serves its queue {queues.of(operation)}")
    elif code in _TEXTS:
        yield Reason(code, _TEXTS[code])
    else:
        yield from _held(operation, kind, code, result)


def _held(operation: Operation, kind: Kind, code: str, by: Any) -> Iterable[Reason]:
    """Name what holds the call: other calls, pauses, breakers or limits."""
    calls = Operation.objects.only("kind", "state").order_by("-state")  # payloads may be large
    if code == "blocked":
        return map(_behind_dead, calls.filter(pk=by))
    if code == "resource":
        ahead = [_for_resource(operation, one) for one in calls.filter(pk__in=by)]
        return ahead or [_for_resource(operation, None)]
    if code == "paused":
        controls = KindControl.objects.filter(kind__in=by).order_by("-kind")
        return [_paused(kind, control)._replace(control=control.kind) for control in controls]
    if code == "held_value":
        return [Reason(code, why, Service) for why in held_values.why_held(operation, kind, by)]
    if code == "dependency":
        return [Reason(code, f"the circuit breaker of {one} is {by[one]}", Service) for one in by]
    return _limited(operation, kind, code, by)


def _with_blocker(operation: Operation, found: list[Reason]) -> list[Reason]:
    """Name the transaction that holds a due call, instead of the dispatcher or the workers."""
    is_due = operation.not_before <= timezone.now()
    if not (is_due and (sessions := blockers.of_calls([operation.pk]).get(operation.pk))):
        return found
    holder = blockers.transaction_of(sessions)
    held = Reason("scheduled", f"{holder} holds it", subject=f"{holder}, which holds it")
    return [held, *(each for each in found if each.code not in ("scheduled", "worker"))]


def _scheduled(operation: Operation, kind: Kind) -> Reason:
    if operation.not_before <= timezone.now():
        text = "it is due, but the dispatcher has not queued it yet"
        return Reason("scheduled", text, subject="the dispatcher to queue it, since it is due")
    if kind.debounce and operation.unique_key:
        text = "it is debounced: it starts when the calls have paused"
        return Reason("scheduled", text, subject="the calls to pause, since it is debounced")
    return Reason("scheduled", "it is scheduled for later", subject="its scheduled time")


def _not_due(operation: Operation, code: str) -> Reason:
    text, hidden = "its next attempt is not due yet", Filter.of(operation)
    if code == "retry" or not (wait := stored_wait.of(operation)):
        return Reason(code, text)
    if code in wait_reasons.FOR_HOLDER and wait.subject:
        return _for_lease(wait, hidden)
    if code in ("service", "share") and wait.subject:
        return Reason(code, text, Service, wait.subject)
    if wait.subject or "{}" not in REASONS[code].headline:
        return Reason(code, text, subject=hidden.key(wait.subject))
    return Reason("not_ready", text, subject=hidden.text(operation.deferred_why))


def _for_lease(wait: Wait, hidden: Filter) -> Reason:
    """Name the lease, and the call that holds it now."""
    subject, calls = hidden.key(wait.subject), {}
    about: Model | type[Model] | None = LeaseRow if wait.backend == conf.LOCKS_BACKEND else None
    if wait.backend and wait.code == "lease":
        with suppress(LeaseUnavailable), hidden_text.hiding(False):
            if HIDDEN in wait.subject:  # the whole key isn't stored, so search for it
                leases = held_leases(wait.backend)
                calls = calls_of([one for one in leases if hidden.key(one.key) == wait.subject])
            else:
                calls = calls_of(leases_on(wait.subject, wait.backend))
    for call in calls.values():
        subject, about = f"{subject}, held by {call.name}", call.row
    return Reason(wait.code, f"it needs the lease {subject}", about, subject)


def _behind_dead(dead: Operation) -> Reason:
    subject = f"a dead call of {kind_names.label(dead.kind)} on its resource"
    return Reason("blocked", "a dead operation on its resource needs a decision", dead, subject)


def _for_resource(operation: Operation, ahead: Operation | None) -> Reason:
    text = "it waits for its resource"
    if ahead and ahead.state == State.RUNNING:
        text = "another operation runs on its resource"
    elif ahead:
        text = "an earlier operation on its resource has not ended"
    behind = f", behind {kind_names.label(ahead.kind)}" if ahead else ""
    name = Filter.of(operation).resource(operation.resource)
    return Reason("resource", text, ahead, name + behind)


def _of_task(code: str, predicate: str, control: KindControl | None = None) -> Reason:
    return Reason(code, f"its kind {predicate}", control, f"its task {predicate}")


def _unknown(kind: str) -> Reason:
    if worker_tasks.is_only_on_workers(kind):
        return Reason(
            "unknown", "only the workers import its task, so ask manage.py sekali calls show"
        )
    text = "this version does not know its"
    return Reason("unknown", f"{text} kind", subject=f"{text} task")


def _paused(kind: Kind, control: KindControl) -> Reason:
    state = f"is {pauses.describe(control)}"
    if control.kind == kind.name:
        return _of_task("paused", state, control)
    if control.kind.startswith(QUEUE_CONTROL):
        return Reason("paused", f"its queue {control.queue} {state}")
    return Reason("paused", f"its task {kind_names.label(control.kind)} {state}", control)


def _limited(operation: Operation, kind: Kind, code: str, limits: list[str]) -> Iterator[Reason]:
    control = KindControl.objects.filter(kind=kind.name).first() or KindControl()
    if "max_running" in limits:
        yield _of_task("limit", f"is limited to {control.max_running} at once", control)
    # An operator's rate comes before the declared one, because it applies to every rate key.
    if "operator" in limits and control.rate:
        rate = f"{control.rate:g} attempt{pluralize(control.rate)} a second"
        yield _of_task("limit", f"is limited to {rate}", control)
    elif "declared" not in limits:
        return
    elif not kind.rate:  # a breaker has closed, or a deploy has removed the rate
        yield Reason(code, "its key was held, and the dispatcher has not released it yet")
    elif kind.rate_key:
        key = Filter.of(operation).key(operation.rate_key or "", kind.rate_key)
        yield Reason(code, f"its key {key!r} has used up the rate {kind.rate}")
    elif kind.limited_by:
        text = f"its dependency {kind.limited_by} has used up the rate {kind.rate}"
        yield Reason(code, text, Service)
    else:
        yield _of_task(code, f"has the rate {kind.rate}")
