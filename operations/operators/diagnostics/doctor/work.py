"""Checks that calls are sent, started and finished, and that none waits for an operator."""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize
from django.utils import timezone

from locks.cache import invalidation_records
from locks.leases.backends.valkey.server import server_for
from locks.leases.held_leases import held_leases, is_old
from operations import dependencies
from operations.definitions import dependency_limits, registry
from operations.definitions.kind import NO_LIMIT
from operations.formats import celery_kinds
from operations.formats.choices import LetterState, RunState
from operations.models import DeadLetter, ReplayRun
from operations.observability.durations import duration
from operations.operators.bulk_actions import holds, stored
from operations.operators.controls import breakers
from operations.operators.dead_letters import groups
from operations.operators.diagnostics.command_lines import how_to_start
from operations.operators.diagnostics.doctor.causes import check_causes as check_causes  # noqa: PLC0414
from operations.operators.diagnostics.doctor.finding import Finding
from operations.operators.diagnostics.doctor.fleet import check_workers as check_workers  # noqa: PLC0414
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from operations.operators.diagnostics.figures import common_outage, held_values
from operations.operators.diagnostics.receivers import receivers
from operations.store.accepting import deployments
from operations.store.controls.workers import running
from operations.store.database import fetch_all
from operations.store.housekeeping import prune
from operations.store.shared_sql import CLAIM_IS_ALIVE, RUNNING
from sekali import hidden_text
from sekali.conf import conf
from sekali.database import fetch_tuples
from sekali.in_memory import is_in_memory

#: How many seconds routine work, such as a dispatcher's round or the rescue of a lost call, may be
#: overdue before a check reports it.
GRACE = 30
#: Seconds by which the deletion of expired rows may be late.
PRUNING_TIME = 86_400
#: Seconds after which an open transaction is reported.
OLD_TRANSACTION = 60
#: Seconds after which a process that runs several attempts, and ends none, may be stuck.
STANDSTILL = 60
#: People are notified of a lease that is this many times as old as ``SEKALI_LOCKS_OLD_AFTER``.
HUNG_LEASE_FACTOR = 12


_DISPATCHER = """
SELECT extract(epoch FROM statement_timestamp() - max(confirmed_at))::float8 AS silent
FROM operations_brokermark
"""


def check_dispatcher() -> Iterator[Finding]:
    """Report if no dispatcher has reached the broker within ``GRACE``."""
    silent = fetch_all(_DISPATCHER, {})[0]["silent"]
    if silent is None or silent > GRACE:
        since = "yet" if silent is None else f"for {duration(silent)}"
        problem, event = f"No dispatcher has reached the broker {since}.", "broker_unavailable"
        if not any(each.dispatches for each in running()):
            problem = f"No dispatcher is running, or none has reached the database {since}."
            event = "node_not_recorded"
        yield Finding(
            problem,
            f"Start {how_to_start()}, or look for {event} in its log.",
            "outage",
            facts=("no dispatcher",),
        )


_LOST = f"""
SELECT count(*), min(id::text) AS example FROM operations_operation AS o
WHERE state = 'running' AND due_at < statement_timestamp() - interval '{GRACE} seconds'
  AND NOT {CLAIM_IS_ALIVE} AND {deployments.IS_OURS}
"""  # noqa: S608


def check_claims() -> Iterator[Finding]:
    """Report calls whose worker has died, and which no dispatcher has made pending again."""
    (lost,) = fetch_all(_LOST, deployments.parameters())
    if lost["count"]:
        yield Finding(
            f"Calls that lost their worker and have not been rescued yet: {lost['count']:,}.",
            f"See the dispatcher's log, and manage.py sekali calls show {lost['example']}",
            "outage",
        )


#: Selects the processes that hold several claims, but haven't begun or ended an attempt lately.
#: ``longest`` is the longest recent attempt of the same operations, or NULL.
_STANDING_STILL = f"""
WITH busy AS (
    SELECT regexp_replace(claimed_by, '[.#][^/]*$', '') AS process,
        count(DISTINCT claimed_by) AS claims,
        array_agg(DISTINCT kind) AS kinds, min(id::text) AS example,
        extract(epoch FROM statement_timestamp() - max(started_at))::float8 AS seconds
    FROM operations_operation AS o
    WHERE {RUNNING} AND {CLAIM_IS_ALIVE} AND kind = ANY(%(kinds)s::text[])
    GROUP BY 1
), recent AS (
    SELECT kind, worker, started_at, finished_at FROM operations_attempt
    ORDER BY finished_at DESC LIMIT 10000
)
SELECT process, claims, example, seconds, (
    SELECT extract(epoch FROM max(finished_at - started_at))::float8 FROM recent
    WHERE kind = ANY (kinds)
) AS longest
FROM busy
WHERE claims > 1 AND seconds > %(limit)s AND NOT EXISTS (
    SELECT FROM recent WHERE regexp_replace(worker, '[.#][^/]*$', '') = process
        AND finished_at > statement_timestamp() - %(limit)s * interval '1 second'
)
ORDER BY process LIMIT 10
"""  # noqa: S608


def check_progress() -> Iterator[Finding]:
    """Report threaded worker processes that hold several claims and finish none of them."""
    # Check only operations. The claims of Celery tasks all name their worker's main process.
    kinds = [kind.name for kind in registry.pulled_kinds()]
    for row in fetch_all(_STANDING_STILL, {"limit": STANDSTILL, "kinds": kinds}):
        if row["seconds"] > 2 * (row["longest"] or 0):
            yield Finding(
                f"The worker process {row['process']} has held {row['claims']:,} claims for "
                f"{duration(row['seconds'])} or more, and finishes none of them.",
                f"Look at manage.py sekali calls show {row['example']}. If its threads wait for "
                "each other, SIGUSR1 makes the process print their stacks. Then restart the "
                "worker.",
                "backlog",
                # with nothing to compare, the calls may just be slow
                advice=row["longest"] is None,
            )


def check_operations() -> Iterator[Finding]:
    """Report tasks and operations that are failing, delayed, paused or rejecting calls."""
    for kind in examine_kinds():
        yield from kind.findings()


def check_dead_letters() -> Iterator[Finding]:
    """Report open dead letters, except those whose cause is muted."""
    letters = DeadLetter.objects.filter(state=LetterState.OPEN)
    for signature, kinds in groups.muted().items():
        letters = letters.exclude(signature=signature, kind__in=kinds)
    if oldest := letters.order_by("pk").values_list("created_at", flat=True).first():
        count, age = letters.count(), duration((timezone.now() - oldest).total_seconds())
        yield Finding(
            f"{count:,} dead letter{pluralize(count, ' is,s are')} open, the oldest for {age}.",
            "Fix the cause, then replay or discard: manage.py sekali dead-letters causes",
            "dead-letters",
            action_on_page="Fix the cause, then replay or discard.",
            facts=("dead letters",),
        )


#: Selects the receivers whose notification has been due for five minutes, despite attempts to send
#: it. None is due for a problem that returned before its end was announced.
_UNDELIVERED = """
SELECT DISTINCT receiver FROM operations_notice
WHERE deployment = ANY(%(names)s::text[]) AND taken_until IS NOT NULL
  AND told = (ended_at IS NOT NULL)
  AND COALESCE(ended_at, began_at) < statement_timestamp() - interval '5 minutes'
"""


def check_notifications() -> Iterator[Finding]:
    """Report receivers in ``SEKALI_NOTIFY`` that are invalid or don't accept messages."""
    rows = fetch_all(_UNDELIVERED, {"names": deployments.spellings()})
    failing = {row["receiver"]: "it has accepted no message for minutes" for row in rows}
    for receiver in receivers():
        if fault := receiver.fault() or failing.get(receiver.digest):
            yield Finding(
                f"Cannot notify {receiver}: {fault}.",
                "Correct SEKALI_NOTIFY, or look for not_notified in the workers' logs.",
            )


def check_runs() -> Iterator[Finding]:
    """Report paused bulk actions."""
    for run in ReplayRun.objects.filter(state=RunState.PAUSED)[:10]:
        letter = stored.only_letter(run)
        name = f"The {run.action} of dead letter {letter}" if letter else f"Bulk action {run.pk}"
        if holds.goes_on_by_itself(run):
            yield Finding(
                f"{name} waits. {run.pause_reason}",
                "It goes on by itself once that has changed.",
                "dead-letters",
                advice=True,
                page=("replayrun", str(run.pk)),
            )
            continue
        yield Finding(
            f"{name} is paused. {run.pause_reason}",
            f"Resume or cancel it: manage.py sekali bulk-actions resume {run.pk}",
            "dead-letters",
            action_on_page="Resume or cancel it.",
            page=("replayrun", str(run.pk)),
        )


def check_leases() -> Iterator[Finding]:
    """Report leases that have been held for longer than ``SEKALI_LOCKS_OLD_AFTER``."""
    has_leases = conf.LOCKS_URL or conf.LOCKS_BACKEND == "postgres"
    for lease in filter(is_old, held_leases() if has_leases else ()):
        holder = f"{lease.process or f'Process {lease.pid}'} on {lease.host}"
        seems_hung = lease.age > HUNG_LEASE_FACTOR * conf.LOCKS_OLD_AFTER
        yield Finding(
            f"{holder} has held {hidden_text.key(lease.key)} for {duration(lease.age)}.",
            "Check whether that process hangs: manage.py leases",
            "leases",
            action_on_page="Check whether that process hangs.",
            subject=f"{lease.host} {lease.pid}" if seems_hung else "",
            problem_in_notice=f"{holder} has held a lease for {duration(lease.age)}.",
        )


#: The admin's overview checks the leases only if their Redis database has at most this many keys,
#: because that check scans every key.
SCANNED_KEYS = 250_000


def leases_are_quick_to_check() -> bool:
    """Whether a page can wait for :func:`check_leases`, which on Redis scans every key.

    The leases may share their database with millions of results or cached values.

    :raises LeaseUnavailable: that Redis does not respond
    """
    if conf.LOCKS_BACKEND == "postgres" or is_in_memory(conf.LOCKS_URL) or not conf.LOCKS_URL:
        return True
    return bool(server_for().call("DBSIZE") <= SCANNED_KEYS)


def check_invalidations() -> Iterator[Finding]:
    """Report cache invalidations that have been pending for too long."""
    pending = invalidation_records.pending()
    if pending.is_late:
        yield Finding(
            f"{pending.number} cache invalidation{pluralize(pending.number, ' is,s are')} pending, "
            f"the oldest for {duration(pending.oldest)}.",
            "The cache or every dispatcher is down.",
            "stale-cache",
        )


def check_dependencies() -> Iterator[Finding]:
    """Report each circuit breaker that is not closed. Without Redis, each process has its own."""
    for status in dependencies.list_statuses() if conf.LOCKS_URL else ():
        if status.state != "closed":
            yield Finding(
                f"The circuit breaker of {status.name} is {status.state}.",
                "Its calls wait, and resume when the service responds.",
                "retry-storm",
                subject=breakers.subject_of(status.name) if breakers.is_open(status) else "",
                page=("service",),
                facts=(f"dependency {status.name}",),
                problem_in_notice=f"The circuit breaker of {status.name} is open.",
            )


def check_services() -> Iterator[Finding]:
    """Check the circuit breakers, and name each listed service that this process doesn't know."""
    yield from check_dependencies()
    listed = {name for kind in registry.kinds() for name in kind.dependencies}
    for name in sorted(listed - {each.name for each in dependencies.registered(listed)}):
        yield Finding(
            f"The service {name} was not examined, because no imported module declares it.",
            "If the service has a Dependency, import that at the top of the task's module.",
            advice=True,
            stands_for=breakers.subject_of(name),
        )


def check_held_values() -> Iterator[Finding]:
    """Report a common outage of the values of ``per``. A few dead endpoints are only mentioned."""
    for name, limits in dependency_limits.declared.items():
        count = held_values.count(name)
        if (
            count >= common_outage.FEWEST
            and (active := common_outage.active_values(name)).is_outage
        ):
            yield Finding(
                f"{name} fails for {active.failing:,} of {active.total:,} recently active values.",
                "Look for a common cause, such as your proxy, DNS or a certificate.",
                "retry-storm",
                subject=common_outage.subject_of(name),
                page=("service",),
                facts=(f"dependency {name}",),
            )
        elif count:
            values = f"Values of {name} with an open circuit breaker or a Retry-After: {count:,}."
            yield Finding(
                values if limits.per else f"The calls of {name} wait for a Retry-After.",
                "The calls resume by themselves. To list them: manage.py sekali services list",
                "retry-storm",
                action_on_page="The calls resume by themselves.",
                advice=True,
                page=("service",),
            )


_OLDEST_TRANSACTION = """
SELECT pid, usename, extract(epoch FROM statement_timestamp() - xact_start)::float8 AS age
FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
  AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL)
  AND xact_start < statement_timestamp() - %(limit)s * interval '1 second'
ORDER BY xact_start LIMIT 1
"""
#: Selects the oldest transaction of another role. PostgreSQL hides its times, so its age is
#: measured in transaction ids.
_OLDEST_HIDDEN_TRANSACTION = """
SELECT pid, usename, GREATEST(age(backend_xid), age(backend_xmin)) AS since
FROM pg_stat_activity
WHERE datname = current_database() AND backend_type IS NULL AND usename IS NOT NULL
  AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL)
ORDER BY since DESC LIMIT 1
"""


def check_old_transactions() -> Iterator[Finding]:
    """Warn about open transactions that keep vacuum from removing old row versions."""
    for row in fetch_all(_OLDEST_TRANSACTION, {"limit": OLD_TRANSACTION}):
        yield Finding(
            f"The transaction of session {row['pid']} (role {row['usename']}) has held back "
            f"vacuum for {duration(row['age'])}. Until it ends, each call costs more.",
            "Find it in pg_stat_activity. Split a long handler with atomic=False and steps.",
            "backlog",
            advice=True,
        )
    for row in fetch_all(_OLDEST_HIDDEN_TRANSACTION, {}):
        yield Finding(
            f"Session {row['pid']} (role {row['usename']}) has a transaction open, and this role "
            f"cannot see for how long. Transactions that have begun since: {row['since']:,}.",
            "A long one holds back vacuum. To see its age, GRANT pg_read_all_stats to this role.",
            "backlog",
            advice=True,
        )


def check_pruning() -> Iterator[Finding]:
    """Report expired calls that should have been deleted more than a day ago."""
    if prune.is_late(PRUNING_TIME):
        yield Finding(
            "Expired calls should have been deleted more than a day ago.",
            f"Check that a worker is running: {how_to_start()}",
        )


def check_time_limits() -> Iterator[Finding]:
    """Report attempts that are still running well past their time limit."""
    limits = {kind.name: kind.time_limit for kind in registry.kinds()}
    if (shortest := min(limits.values(), default=conf.SEKALI_TIME_LIMIT)) == NO_LIMIT:
        return
    for id, kind, seconds in fetch_tuples(_RUNNING_LONG, [shortest]):
        if seconds > limits.get(kind, conf.SEKALI_TIME_LIMIT) + GRACE:
            name = celery_kinds.task_name(kind)
            yield Finding(
                f"An attempt of {name} has run for {duration(seconds)}, over its time limit.",
                f"Look at manage.py sekali calls show {id}, and restart the worker that holds it.",
                "backlog",
                action_on_page="Terminate it, or restart the worker that holds it.",
                tasks=(kind,),
                page=("operation", str(id)),
                facts=(f"slow {id}",),
            )


_RUNNING_LONG = f"""
SELECT id, kind, extract(epoch FROM statement_timestamp() - started_at)::float8
FROM operations_operation
WHERE {RUNNING}
  AND started_at < statement_timestamp() - %s * interval '1 second'
ORDER BY started_at LIMIT 10
"""  # noqa: S608
