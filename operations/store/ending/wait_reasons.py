"""The table of the reasons why a pending call waits, which every report and selection uses.

The table only describes a wait. The statements that claim calls enforce it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from django.db.models import Q
from django.db.models.functions import Now
from django.utils import timezone

from operations.definitions import Kind, registry
from operations.store.accepting import deployments
from operations.store.accepting.deployments import IS_OURS
from operations.store.claiming import held_values, rates
from operations.store.database import array, fetch_one
from operations.store.ending import stored_wait
from operations.store.shared_sql import (
    BLOCKED_BY_DEAD,
    IS_EXPIRED,
    IS_READY,
    RUNNING,
    START_ORDER,
    blocker,
)

NOT_DUE = "not_before > statement_timestamp()"
HAS_ENDED_ATTEMPT = "attempts > (state = 'running')::int"
BATCH_WAIT = "(%(batch_waits)s::jsonb ->> kind)::float8 * interval '1 second'"

#: The call's value of ``per`` is held. The JSON object is built once, which saves a join.
_VALUE_IS_HELD = f"""CASE WHEN (throttled OR parked) AND %(counted_as)s::jsonb ? kind THEN (
    SELECT jsonb_object_agg(held.kind || ' ' || key, true) FROM operations_heldvalue AS held
    WHERE {held_values.IS_HELD}
) ? concat(%(counted_as)s::jsonb ->> kind, ' ', rate_key) END"""
_HOLD = f"""SELECT id FROM operations_heldvalue AS held WHERE {held_values.IS_HELD}
    AND kind = %(rate_of)s AND key = CASE WHEN %(keyed)s THEN NULLIF(o.rate_key, '') ELSE '' END"""
_PAUSES = """ARRAY(SELECT kind::text FROM operations_kindcontrol
    WHERE paused AND kind = ANY(%(controls)s::text[]))"""
#: The limits that are used up. A parked call needs its resource before the rate of its key.
_LIMITS = f"""ARRAY(
    SELECT 'max_running' FROM operations_kindcontrol WHERE kind = %(kind)s AND max_running > 0
        AND max_running <= (
            SELECT count(*) FROM operations_operation WHERE kind = %(kind)s AND {RUNNING})
    UNION SELECT CASE WHEN rate.key = '(operator)' THEN 'operator' ELSE 'declared' END
    FROM {rates.RATES}, operations_room(rate.kind, rate.key, taker, starts, rate.period, false)
    WHERE room <= 0 AND (rate.key = '(operator)' OR NOT (%(keyed)s AND o.parked))
    UNION SELECT 'declared' WHERE o.throttled)"""
_ON_RESOURCE = "FROM operations_operation WHERE resource = %(resource)s AND resource <> ''"
_FIRST_DEAD = f"FROM ({blocker('%(resource)s')}) AS blocker"
#: The ids of the calls ahead: the one in the resource's last slot, and the first in ``fifo`` order.
_AHEAD = f"""CASE WHEN NOT {BLOCKED_BY_DEAD} THEN ARRAY(
    (SELECT id {_ON_RESOURCE} AND state = 'running' ORDER BY seq OFFSET %(slots)s - 1 LIMIT 1)
    UNION ALL
    (SELECT id {_ON_RESOURCE} AND %(fifo)s AND state = 'pending' AND NOT asleep AND seq < %(seq)s
        AND (kind = ANY(%(blockable_kinds)s::text[]) AND seq > (SELECT seq {_FIRST_DEAD}))
            IS NOT TRUE ORDER BY seq LIMIT 1)
    UNION ALL SELECT NULL WHERE o.parked) END"""

#: The labels under which metrics and JSON count the backlog, as in "59 waiting for a resource".
LABELS = {
    "deployment": "of another deployment",
    "blocked": "blocked by dead ones",
    "lease": "waiting for a lease",
    "deferred": "deferred",
    "retry": "waiting for a retry",
    "unknown": "of a task that no worker has",
    "paused": "paused",
    "dependency": "waiting for a dependency",
    "limit": "waiting for a rate or limit",
    "resource": "waiting for a resource",
    "batch": "waiting for a batch to fill",
}


@dataclass(frozen=True)
class Reason:
    """One reason why a call waits."""

    #: The words on the call's page. ``{}`` stands for the subject, such as a lease's key.
    headline: str
    #: A key of :data:`LABELS`. A call that is startable, or is not in the backlog, has none.
    label: str = ""
    #: The name of a page in ``docs/runbook``.
    runbook: str = ""
    #: SQL about the call ``o``, with ``backlog.parameters()``. A deferral needs none, because the
    #: call stores its code. Nor does a reason that the call's row doesn't show, such as a breaker.
    condition: str = ""
    #: The displayed state. By default, that is "queued", or "retrying" after an attempt.
    state: str = ""
    #: Whether the wait counts towards ``SEKALI_DEFER_LIMIT``.
    is_limited: bool = False
    #: Replaces ``condition`` in :func:`of_call`, which can afford to read other rows. The reason
    #: applies unless the result is false or empty. The result may say what holds the call.
    for_call: str = ""


def _deferral(headline: str, label: str, runbook: str = "", *, is_limited: bool = True) -> Reason:
    return Reason(headline, label, runbook, state="deferred", is_limited=is_limited)


#: The reasons by their codes. If several apply, reports name the first.
REASONS = {
    "deployment": Reason(
        "Waiting for another deployment, {}", "deployment", "deployments", f"NOT {IS_OURS}"
    ),
    "suspended": Reason("Waiting: {}", condition="asleep AND waiting IS NOT NULL", state="waiting"),
    "scheduled": Reason(
        "Waiting for {}",
        condition="asleep",
        state="scheduled",
        for_call=f"asleep AND ({NOT_DUE} OR (throttled OR {IS_EXPIRED}) IS NOT TRUE)",
    ),
    "expired": Reason("Expired, and waiting for the dispatcher to cancel it", condition=IS_EXPIRED),
    "blocked": Reason(
        "Waiting for a decision about {}",
        "blocked",
        "dead-letters",
        BLOCKED_BY_DEAD,
        for_call=f"CASE WHEN {BLOCKED_BY_DEAD} THEN (SELECT id {_FIRST_DEAD}) END",
    ),
    "lease": _deferral("Waiting for the lease {}", "lease", "leases", is_limited=False),
    # A lease's TTL may be longer than the limit.
    "earlier_attempt": _deferral(
        "Waiting for the lease {}, held by an earlier attempt", "lease", "leases", is_limited=False
    ),
    "lease_server": _deferral("Waiting for the lease server", "lease", "outage"),
    "service": _deferral("Waiting for the service {}", "dependency", "retry-storm"),
    # A full bulkhead is only a backlog.
    "share": _deferral("Waiting for its turn to call {}", "limit", "backlog", is_limited=False),
    "not_ready": _deferral("Deferred: {}", "deferred"),
    "retry": Reason("Waiting for its next attempt, which is not due yet", "retry", "", NOT_DUE),
    "unknown": Reason(
        "Waiting, but {}",
        "unknown",
        "no-worker",
        "sent_at IS NULL AND kind = ANY(%(unknown_kinds)s::text[])",
        for_call="%(is_unknown)s",
    ),
    "paused": Reason("Waiting because {}", "paused", "pause", rates.IS_PAUSED, for_call=_PAUSES),
    "held_value": Reason(
        "Waiting because {}", "dependency", "retry-storm", _VALUE_IS_HELD, for_call=_HOLD
    ),
    "dependency": Reason("Waiting because {}", "dependency", "retry-storm"),
    # A ``fifo`` call stays in the backlog instead, with the reason "limit".
    "rate_key": Reason(
        "Waiting because {}", "", "backlog", for_call=f"CASE WHEN asleep THEN {_LIMITS} END"
    ),
    "limit": Reason("Waiting because {}", "limit", "backlog", "throttled", for_call=_LIMITS),
    "resource": Reason(
        "Waiting for the resource {}", "resource", "leases", "parked", for_call=_AHEAD
    ),
    "batch": Reason(
        "Waiting because {}",
        "batch",
        condition=f"epoch IS NULL AND not_before + {BATCH_WAIT} > statement_timestamp()",
    ),
    "read_only": Reason("Waiting because {}", runbook="outage"),
    "no_worker": Reason("Waiting because {}", runbook="no-worker"),
    # ``unknown_kinds`` applies the limit, and spares Celery tasks.
    "not_on_worker": Reason(
        "Waiting for a worker that has its task", runbook="unclaimed-calls", is_limited=True
    ),
    "worker": Reason("Waiting for a free worker", runbook="backlog", condition="true"),
}
#: Returns the position of a code in the table.
rank = tuple(REASONS).index
DEFERRALS = tuple(code for code, reason in REASONS.items() if reason.state == "deferred")
#: The reasons whose subject is a lease that somebody holds.
FOR_HOLDER = ("lease", "earlier_attempt")
#: The reasons of a call in the backlog that is not due.
DUE_LATER = (*DEFERRALS, "retry")
#: The reasons that rank above a breaker or a limit that holds the whole task or operation.
BEFORE_HELD_KIND = tuple(REASONS)[: rank("dependency")]
#: The reasons after which no other is named, and those that are named only if they come first.
_FINAL = ("deployment", "suspended", "scheduled", "expired")
_ONLY_FIRST = ("rate_key", "limit", "batch", "no_worker", "not_on_worker", "worker")
_CODE = "deferred_for ->> 'code'"
#: SQL for whether a call in the backlog is deferred. Once it is due, it waits like any other call.
IS_DEFERRED = f"""(deferred_for IS NOT NULL AND {NOT_DUE} AND {_CODE} IN {DEFERRALS}
    AND {stored_wait.IS_CURRENT})"""


def condition(code: str) -> str:
    """Return SQL for whether this reason applies to the call ``o``. The result may be NULL.

    All deferrals share one condition, which keeps a count of the backlog cheap.
    """
    if code in DEFERRALS:
        return IS_DEFERRED
    return REASONS[code].condition and f"({REASONS[code].condition})"


def _whens(results: dict[str, str]) -> str:
    """Return ``WHEN`` clauses with these SQL results, for the codes that have a condition."""
    by_condition = {condition(code): result for code, result in results.items() if condition(code)}
    return "\n".join(f"WHEN {when} THEN {result}" for when, result in by_condition.items())


_HELD = {
    code: _CODE if code in DEFERRALS else f"'{code}'" for code in REASONS if REASONS[code].label
}
#: SQL for the code of the first reason that the row of ``o``, a call in the backlog, shows.
OWN_REASON = f"CASE {_whens(_HELD)} END"
#: SQL for whether the pending call ``o`` is due, and next on its resource.
NEEDS_WORKER_OR_LIMIT = f"""NOT {condition("resource")} AND (
    o.sent_at IS NOT NULL OR {condition("limit")} IS TRUE
    OR GREATEST(o.due_at, o.not_before) <= statement_timestamp()
) AND (o.resource = '' OR o.id = (
    SELECT id FROM operations_operation WHERE resource = o.resource AND resource <> ''
        AND {IS_READY} ORDER BY {START_ORDER} LIMIT 1))"""
#: SQL for whether a rate holds ``o``, even if no worker has throttled the call yet.
RATE_IS_USED_UP = """(o.kind = ANY(%(held_by_rate)s::text[])
    OR EXISTS (SELECT FROM operations_throttledkey WHERE kind = o.kind AND key = o.rate_key))"""


def of_call(
    call: Any, kind: Kind | None, controls: list[str], checks: Mapping[str, Callable[[], Any]]
) -> dict[str, Any]:
    """Return the codes of the reasons why a pending call waits, each with its condition's result.

    :param controls: the names under which an operator can pause the call
    :param checks: the conditions that need more than SQL, such as a breaker's, by their codes
    """
    columns = ", ".join(
        f'({reason.for_call or reason.condition}) AS "{code}"'
        for code, reason in REASONS.items()
        if code not in (*checks, *DUE_LATER)
    )
    parameters = {
        **{name: getattr(call, name) for name in ("id", "resource", "seq")},
        **rates.rate_parameters(kind),
        **deployments.parameters(),
        "kind": kind.name if kind else call.kind,
        "is_unknown": not kind,
        "slots": kind.concurrency if kind else 1,
        "fifo": bool(kind and kind.fifo),
        "controlled": True,
        "controls": array(controls),
        "blockable_kinds": array(registry.blockable()),
    }
    query = f"SELECT {columns} FROM operations_operation AS o WHERE id = %(id)s"
    results = fetch_one(query, parameters) or {}
    results |= {code: code == delay_of(call) for code in DUE_LATER}
    found: dict[str, Any] = {}
    for code in REASONS if kind else ("deployment", *DUE_LATER, "unknown"):
        if found and code in _ONLY_FIRST:
            continue
        if result := checks[code]() if code in checks else results.get(code):
            found[code] = result
            if code in _FINAL:
                break
    return found


# --- The displayed state: in SQL, as a filter, and for a loaded row ---------------------

STATE = f"""CASE WHEN state <> 'pending' THEN state
    {_whens({code: repr(reason.state) for code, reason in REASONS.items() if reason.state})}
    WHEN {HAS_ENDED_ATTEMPT} THEN 'retrying' ELSE 'queued' END"""

_DEFERRED = stored_wait.has_code(DEFERRALS) & Q(not_before__gt=Now())
#: The first two divide the calls that are ``asleep``, and the others divide the backlog.
FILTERS = {
    "waiting": Q(waiting__isnull=False),
    "scheduled": Q(waiting__isnull=True),
    "deferred": _DEFERRED,
    "retrying": Q(attempts__gt=0) & ~_DEFERRED,
    "queued": Q(attempts=0) & ~_DEFERRED,
}
#: The columns that :func:`state_of` reads.
STATE_FIELDS = ("state", "asleep", "waiting", "attempts", "not_before", *stored_wait.FIELDS)


def delay_of(call: Any) -> str | None:
    """Return the code of the reason why a pending call is asleep or not due, or None."""
    if call.asleep:
        return "suspended" if call.waiting else "scheduled"
    if call.not_before <= timezone.now():
        return None
    wait = stored_wait.of(call)
    return wait.code if wait and wait.code in DEFERRALS else "retry"


def state_of(call: Any) -> str:
    """Return the displayed state of a call, or of a row with its :data:`STATE_FIELDS`."""
    if call.state != "pending":
        return str(call.state)
    return REASONS[delay_of(call) or "worker"].state or ("retrying" if call.attempts else "queued")
