"""Runs all checks."""

import re
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from psycopg import errors

from operations.operators.diagnostics.doctor import (
    blocked,
    causes,
    fifo,
    fleet,
    growth,
    kinds,
    requests,
    servers,
    unclaimed,
    unreported,
    work,
)
from operations.operators.diagnostics.doctor.finding import BROKER, DATABASE, SERVERS, Finding
from operations.store.controls.backlog import Snapshot
from operations.store.database import deadline
from sekali import hidden_text
from sekali.error_causes import causes_of


class Check(NamedTuple):
    """One check of ``doctor``, and how notifications and the admin report its findings."""

    #: Finds nothing if all is well. It may raise any exception.
    run: Callable[[], Iterable[Finding]]
    #: The first server that the check contacts.
    server: str = "PostgreSQL"
    also_asks: tuple[str, ...] = ()
    #: Notify once a problem has lasted this many seconds, or never if None. The delay ignores
    #: brief problems, such as a queue without a worker during a deploy.
    notify_after: float | None = None
    #: The admin's list with the details. The overview shows advice only from checks with a list.
    #: Nearly every project gets advice from the others, so the page would never be all clear.
    admin_list: str | None = None
    #: The badge of each task that a finding names, for problems that ``KindHealth`` doesn't see.
    symptom: str = ""


CHECKS = {
    "settings": Check(servers.check_settings, "the lease server"),
    "database": Check(servers.check_database),
    "table locks": Check(blocked.check_table_locks),
    "migrations": Check(servers.check_migrations),
    "role": Check(servers.check_role),
    "broker": Check(servers.check_broker, "the broker", notify_after=60),
    "cache": Check(servers.check_cache, "the cache"),
    "servers": Check(servers.check_layout, "the cache"),
    "clocks": Check(servers.check_clocks, also_asks=("the lease server", "the broker")),
    "workers": Check(fleet.check_workers, notify_after=60, admin_list="worker"),
    "unserved queues": Check(fleet.check_unserved_queues, notify_after=60, admin_list="queue"),
    "paused queues": Check(kinds.check_paused_queues, admin_list="queue"),
    "forgotten pauses": Check(kinds.check_forgotten_pauses, notify_after=0),
    "dispatcher": Check(work.check_dispatcher, admin_list="worker"),
    "schedules": Check(
        fleet.check_schedules, notify_after=60, admin_list="schedule", symptom="overdue"
    ),
    "deployments": Check(fleet.check_deployments, notify_after=60, admin_list="worker"),
    "unknown kinds": Check(kinds.check_unknown_kinds, notify_after=60),
    "unclaimed calls": Check(
        unclaimed.check_unclaimed_calls, notify_after=60, admin_list="queue", symptom="unclaimed"
    ),
    "stalled calls": Check(fifo.check_stalled_calls, notify_after=0, symptom="stalled"),
    "unreported results": Check(
        unreported.check_unreported_results, notify_after=60, admin_list="operation"
    ),
    "operations": Check(work.check_operations),
    "locked calls": Check(blocked.check_locked_calls),
    "claims": Check(work.check_claims),
    "time limits": Check(work.check_time_limits, admin_list="worker", symptom="over time limit"),
    "hanging tasks": Check(
        fleet.check_hanging, notify_after=0, admin_list="worker", symptom="hanging"
    ),
    "progress": Check(work.check_progress),
    "dead letters": Check(work.check_dead_letters, admin_list="lettergroup"),
    "causes": Check(
        causes.check_causes, notify_after=0, admin_list="lettergroup", symptom="replaying"
    ),
    "replay runs": Check(work.check_runs, admin_list="replayrun"),
    "unknown outcomes": Check(requests.check_unknown_outcomes, admin_list="requests/unknown"),
    "transactions": Check(work.check_old_transactions),
    "pruning": Check(work.check_pruning),
    "stored responses": Check(requests.check_responses),
    "table size": Check(growth.check_growth),
    "notifications": Check(work.check_notifications),
    "leases": Check(
        work.check_leases, "the lease server", notify_after=0, admin_list="../locks/leaserow"
    ),
    "invalidations": Check(work.check_invalidations),
    "dependencies": Check(work.check_services, "the lease server", notify_after=60),
    "held values": Check(work.check_held_values, notify_after=60),
    "connections": Check(servers.check_worker_connections),
}
_OF_WORKERS = ("workers", "unserved queues", "dispatcher", "schedules")
#: The checks that find problems in healthy processes while a server has failed. Without the
#: database, those processes can record neither their heartbeats nor their work.
STOPPED_BY = {
    BROKER: _OF_WORKERS,
    DATABASE: (
        *(*_OF_WORKERS, "deployments", "claims", "time limits", "hanging tasks", "progress"),
        *("unreported results", "pruning", "stored responses", "notifications", "invalidations"),
    ),
}
#: If a check raises after more than this many seconds, later checks of its server are skipped.
SLOW = 1.0
#: The finding for a check that was skipped because migrations have not been applied.
UNMIGRATED = Finding(
    "Skipped: the database has unapplied migrations.",
    "Run manage.py migrate.",
    hides_others=True,
    facts=("unmigrated",),
)
_UNDEFINED = (errors.UndefinedTable, errors.UndefinedColumn, errors.UndefinedFunction)


def examine(names: Iterable[str] = CHECKS) -> Iterator[tuple[str, list[Finding]]]:
    """Yield the name and the findings of each check. An exception becomes a finding too."""
    silent: set[str] = set()
    failed: set[str] = set()
    is_unmigrated = False
    snapshot = Snapshot()
    for name in names:
        server, check = CHECKS[name].server, CHECKS[name].run
        if server in silent:
            problem = f"Skipped: {server} did not respond."
            yield name, [Finding(problem, "Restore it.", "outage", hides_others=True)]
            continue
        started = time.monotonic()
        try:
            with deadline.unless_busy(), snapshot.shared():
                found = list(check())
            is_unmigrated |= name == "migrations" and bool(found)
        except Exception as error:  # noqa: BLE001  (the other checks must run all the same)
            if is_unmigrated and isinstance(error.__cause__, _UNDEFINED):
                yield name, [UNMIGRATED]
                continue
            if time.monotonic() - started > SLOW:
                silent.add(server)
            found = [failure(name, error)]
        failed.update(*(each.failed_servers for each in found))
        yield name, without_consequences(name, found, failed)


def without_consequences(name: str, found: list[Finding], failed: set[str]) -> list[Finding]:
    """Replace those of a check's findings that one of the ``failed`` servers explains.

    Their advice would mislead, such as restarting a healthy worker. The replacement keeps an
    earlier problem from counting as resolved, and is merged into the server's finding.
    """
    for server in sorted(failed):
        is_stopped = name in STOPPED_BY[server]
        others = [each for each in found if not (is_stopped or each.is_delay)]
        if others != found:
            problem = f"Skipped: the {server} is down or takes no writes."
            skipped = Finding(problem, "Restore it.", "outage", hides_others=True, facts=(server,))
            return [*others, skipped]
    return found


def failure(name: str, error: Exception) -> Finding:
    """Return the finding for a check that has raised. While text is hidden, omit the message."""
    message = "" if hidden_text.is_on() else " ".join(str(error).split())
    reason = message or type(error).__name__
    return Finding(
        f"Cannot check {name}: {reason}",
        _advice_for(error),
        "outage",
        hides_others=True,
        subject=name if name == BROKER else "",
        problem_in_notice=f"The {name} does not respond.",
        facts=(f"failure {reason}", *{name}.intersection(SERVERS)),
        addition=f"The check of {name} failed for the same reason.",
    )


def _advice_for(error: Exception) -> str:
    if any(isinstance(each, errors.LockNotAvailable) for each in causes_of(error)):
        return "Another session holds a lock. The check of table locks names that session."
    # An error at the login has no code, so only its text tells the cause.
    if re.search("too many (clients|connections)|connection slots|max_client_conn", str(error)):
        return f"PostgreSQL has no connection left. {servers.FEWER_CONNECTIONS}"
    return "Check that the server is running and that its URL is correct."


def needing_only(servers: set[str]) -> list[str]:
    """Return the names of the checks that contact only these servers."""
    return [
        name
        for name, check in CHECKS.items()
        if servers.issuperset((check.server, *check.also_asks))
    ]


def admin_list_of(name: str) -> str | None:
    return CHECKS[name].admin_list


def task_symptoms() -> dict[str, str]:
    """Return the symptom of each check that has one."""
    return {name: check.symptom for name, check in CHECKS.items() if check.symptom}
