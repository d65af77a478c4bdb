"""Checks of the settings, and of the servers that the platform needs."""

import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.db import DatabaseError, connection, transaction
from django.db.migrations.executor import MigrationExecutor
from psycopg.errors import ConfigurationLimitExceeded, DiskFull
from redis import ResponseError

from locks import missing_servers
from locks.cache.entry import entries
from locks.cache.metrics import shared_totals
from locks.database import database_alias
from locks.leases.backends.valkey.server import server_for
from locks.leases.errors import FULL_POOL
from locks.sentinel import client_for, place_of
from operations.celery.calls import connections
from operations.engine.broker import get_broker
from operations.operators.controls.needed_servers import (
    needs_own_broker,
    uses_broker_url,
    uses_cache,
    uses_redis,
)
from operations.operators.diagnostics.checks import TAGS
from operations.operators.diagnostics.doctor.finding import BROKER, DATABASE, Finding
from operations.store.controls import workers
from operations.store.database import fetch_all, poolers
from sekali.conf import conf
from sekali.database import sql_cursor
from sekali.in_memory import check_servers, is_in_memory

#: Seconds by which two clocks may differ.
CLOCK_TOLERANCE = 1.0
#: Report a problem above this fraction of PostgreSQL's ``max_connections``.
MOST_CONNECTIONS = 0.8
#: Report a problem once a shared Redis server uses this fraction of its ``maxmemory``.
MOST_MEMORY = 0.8
FEWER_CONNECTIONS = (
    "Raise max_connections, lower the threads of the API or the processes and --connections of "
    "workers, or use PgBouncer."
)


def check_settings() -> Iterator[Finding]:
    """Report Sekali's system checks."""
    missing = missing_servers.check()
    for message in (*checks.run_checks(tags=TAGS), *check_servers(), *missing):
        if not message.is_silenced():
            yield Finding(
                f"{message.msg} ({message.id})",
                message.hint or "Correct the setting.",
                advice=not (message.is_serious() or message in missing),
            )


#: Counts client connections. PostgreSQL hides ``backend_type`` for other roles, so those count if
#: they have both a database and a user, which background processes don't.
_CONNECTIONS = """
SELECT count(*) AS used, current_setting('max_connections')::int AS most,
    current_setting('transaction_read_only')::boolean AS is_read_only
FROM pg_stat_activity
WHERE COALESCE(backend_type = 'client backend', datid IS NOT NULL AND usesysid IS NOT NULL)
"""


def check_database() -> Iterator[Finding]:
    """Check that PostgreSQL responds, takes writes and has connections left."""
    used, most, is_read_only = fetch_all(_CONNECTIONS, {})[0].values()
    if is_read_only:
        yield Finding(
            "PostgreSQL responds, but is read-only. No call can be stored, started or finished.",
            "Check for a full disk, for default_transaction_read_only, and that the address leads "
            "to the primary. Leave the workers running.",
            "outage",
            hides_others=True,
            facts=(DATABASE,),
        )
    if used > MOST_CONNECTIONS * most:
        yield Finding(
            f"{used} of {most} connections to PostgreSQL are in use.",
            FEWER_CONNECTIONS,
        )
    if _is_disk_full():
        yield Finding(
            "PostgreSQL responds, but its disk is full. Calls cannot be stored or finished.",
            "Enlarge the disk, or free space on it. Leave the workers running.",
            "outage",
            hides_others=True,
            facts=(DATABASE,),
        )


#: Makes PostgreSQL write a temporary file of about 100 kB, which needs no privilege.
_WRITE_A_FILE = "SET LOCAL work_mem = '64kB'; SELECT count(*) FROM generate_series(1, 8000)"


def _is_disk_full() -> bool:
    try:
        with transaction.atomic(), sql_cursor() as cursor:
            cursor.execute(_WRITE_A_FILE)
            transaction.set_rollback(True)  # or an outer transaction would keep the setting
    except DatabaseError as error:
        if not isinstance(error.__cause__, DiskFull | ConfigurationLimitExceeded):
            raise
        return isinstance(error.__cause__, DiskFull)  # temp_file_limit says nothing of the disk
    return False


def check_worker_connections() -> Iterator[Finding]:
    """Warn if the workers, once busy, could use up PostgreSQL's connections, or a pooler's."""
    # A child that runs operations has one connection for its attempt, and one for heartbeats.
    needed = sum(
        2 * each.capacity
        for each in workers.running()
        if each.pool == "prefork" and each.queues_of(workers.Role.SEKALI_WORKER)
    )
    most = fetch_all(_CONNECTIONS, {})[0]["most"]
    if needed > MOST_CONNECTIONS * most and not conf.DATABASE_POOLED:
        yield Finding(
            f"Busy workers open up to {needed:,} of {most:,} connections to PostgreSQL.",
            "Unless they connect through PgBouncer, raise max_connections, or lower --concurrency.",
            advice=True,
        )
    if conf.LOCKS_BACKEND == "postgres" and not poolers.is_direct(connection.connection):
        problem = "Leases go through a pooler, and raise LeaseUnavailable while its pool is full."
        yield Finding(problem, FULL_POOL, advice=True)


def check_migrations() -> Iterator[Finding]:
    """Report unapplied migrations."""
    executor = MigrationExecutor(connection)
    missing = len(executor.migration_plan(executor.loader.graph.leaf_nodes()))
    if missing:
        yield Finding(
            f"Unapplied migrations: {missing}.", "Run manage.py migrate.", facts=("unmigrated",)
        )


_ROLE = """
SELECT
    has_table_privilege('operations_auditentry', 'TRUNCATE')
        OR has_schema_privilege(current_schema(), 'CREATE')
        OR (SELECT rolcreaterole FROM pg_roles WHERE rolname = current_user),
    ARRAY(
        SELECT name FROM unnest(%s::text[]) AS name
        WHERE NOT has_table_privilege(name, 'SELECT') OR NOT has_table_privilege(name, 'INSERT')
    )
"""


def check_role() -> Iterator[Finding]:
    """Report if the PostgreSQL role lacks privileges on Sekali's tables, or has needless ones."""
    tables = [
        model._meta.db_table
        for app in ("operations", "locks")
        for model in apps.get_app_config(app).get_models()
    ]
    known = set(connection.introspection.table_names())
    with sql_cursor() as cursor:
        cursor.execute(_ROLE, [[table for table in tables if table in known]])
        may_do_more, forbidden = cursor.fetchone() or (False, [])
    if may_do_more:
        yield Finding(
            "The PostgreSQL role has privileges that it does not need, such as altering tables.",
            "In production, connect as a role that may only read and write rows. Only migrations "
            "need the owner. A database created before PostgreSQL 15 also needs "
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC.",
            advice=True,
        )
    if forbidden:
        yield Finding(
            f"The role cannot read and write {', '.join(forbidden)}.",
            "GRANT SELECT, INSERT, UPDATE, DELETE on these tables to it.",
        )


def check_broker() -> Iterator[Finding]:
    """Check that all brokers accept messages, and that ``SEKALI_BROKER_URL`` evicts none."""
    for address, reason in connections.refusing_brokers():
        yield _refuses_writes(f"The broker {address}", reason)
    if not uses_broker_url():
        return
    get_broker().ping()
    if not _is_broker_redis():
        return
    with client_for(conf.BROKER_URL, socket_timeout=2, socket_connect_timeout=2) as client:
        policy = _memory(client).get("maxmemory_policy")
        reason = connections.why_no_writes(client)
    if reason and needs_own_broker():  # the project's brokers are reported above
        yield _refuses_writes("Sekali's own broker", reason)
    if policy is None:
        yield Finding(
            "The broker does not allow INFO, so its eviction policy is unknown.",
            "Check with your provider that maxmemory-policy is noeviction.",
            advice=True,
        )
    elif policy.startswith("volatile"):
        at_risk = [
            keys
            for url, keys in (
                (conf.LOCKS_URL, "leases and circuit breaker state"),
                (conf.CACHE_URL, "cached values and rate limit counters"),
            )
            if place_of(url) == place_of(conf.BROKER_URL)
        ]
        yield Finding(
            f"When it is full, the broker evicts keys that expire (maxmemory-policy {policy})"
            + (f": {', '.join(at_risk)}." if at_risk else ".")
            + " Messages do not expire.",
            "No call is lost that way. Keep its memory from filling up, or set "
            "maxmemory-policy noeviction.",
            advice=True,
        )
    elif policy != "noeviction":
        yield Finding(
            f"The broker may evict messages (maxmemory-policy {policy}).",
            "Set maxmemory-policy noeviction, or point SEKALI_BROKER_URL at a separate server.",
        )


def _refuses_writes(broker: str, reason: str) -> Finding:
    return Finding(
        f"{broker} responds, but takes no messages: {reason}",
        "Let it take writes again, for example by raising maxmemory. Stored calls are sent then.",
        "outage",
        subject=BROKER,
        problem_in_notice="The broker responds, but takes no messages.",
        facts=(f"refusal {reason}", BROKER),
    )


def check_layout() -> Iterator[Finding]:
    """Report a Redis server that the cache shares with messages or leases, and how full it is."""
    cache, *others = map(place_of, (conf.CACHE_URL, conf.BROKER_URL, conf.LOCKS_URL))
    if not (cache and cache in others and uses_redis()) or is_in_memory(conf.CACHE_URL):
        return
    with client_for(conf.CACHE_URL, socket_timeout=2, socket_connect_timeout=2) as client:
        memory = _memory(client)
    used = memory["used_memory"] / memory["maxmemory"] if memory.get("maxmemory") else 0
    if not uses_cache():
        if used >= MOST_MEMORY:
            yield Finding(f"The Redis server uses {used:.0%} of its memory.", "Raise maxmemory.")
        return
    yield Finding(
        "The cache shares a Redis server with messages or leases."
        + (f" It uses {used:.0%} of its memory." if used else ""),
        "Point SEKALI_CACHE_URL at a separate server once this one is half full, or if the cache "
        "must evict keys. Use RabbitMQ or Sentinel (SEKALI_BROKER_URL) if work must continue "
        "while a host is down.",
        advice=used < MOST_MEMORY,
    )


def _memory(client: Any) -> dict[str, Any]:
    try:
        return dict(client.info("memory"))
    except ResponseError:  # managed services forbid or rename INFO
        return {}


def check_cache() -> Iterator[Finding]:
    """Check that the cache responds, and that its entries are verified and not bypassed."""
    has_server = (conf.CACHE_ALIAS and uses_cache()) or (conf.CACHE_URL and uses_redis())
    totals = shared_totals() if has_server else {}
    audited = (entry.name for entry in entries() if entry.is_audited)
    if names := ", ".join(name for name in audited if totals.get(name, {}).get("unverified")):
        yield Finding(
            f"These cache entries are unverified: {names}. In the audit, which runs outside "
            "SEKALI_MIDDLEWARE, their loaders have failed or returned other values.",
            "If a loader depends on the tenant or the language, declare its entry with "
            "audit=False. Otherwise, find the change that does not invalidate the entry.",
            advice=True,
        )
    names = ", ".join(entry.name for entry in entries() if not entry.in_transactions)
    if names and settings.DATABASES[database_alias()].get("ATOMIC_REQUESTS"):
        yield Finding(
            f"ATOMIC_REQUESTS is on, so views bypass these cache entries: {names}.",
            "Declare each entry that views read with CacheEntry(in_transactions=True), unless "
            "they need its value to be current under a row lock.",
            advice=True,
        )


def check_clocks() -> Iterator[Finding]:
    """Compare this host's clock with each server's. RabbitMQ doesn't tell its time."""
    clocks = {"PostgreSQL": _database_time}
    if conf.LOCKS_URL and uses_redis() and not is_in_memory(conf.LOCKS_URL):
        clocks["the lease server"] = _lease_server_time
    if uses_broker_url() and _is_broker_redis():
        clocks["the broker"] = _broker_time
    for server, read in clocks.items():
        read()  # connect first, so that connecting is not part of the measurement
        before = time.time()
        there = read()
        after = time.time()
        difference = max(before - there, there - after)
        if difference > CLOCK_TOLERANCE:
            yield Finding(
                f"The clocks of this host and of {server} differ by {difference:.1f} s.",
                "Synchronise both with NTP (timedatectl status).",
            )


def _database_time() -> float:
    (row,) = fetch_all("SELECT extract(epoch FROM clock_timestamp())::float8 AS now", {})
    return float(row["now"])


def _lease_server_time() -> float:
    seconds, microseconds = server_for().call("TIME")
    return int(seconds) + int(microseconds) / 1e6


def _broker_time() -> float:
    with client_for(conf.BROKER_URL, socket_timeout=2, socket_connect_timeout=2) as client:
        seconds, microseconds = client.time()
    return int(seconds) + int(microseconds) / 1e6


def _is_broker_redis() -> bool:
    return not (
        urlsplit(conf.BROKER_URL).scheme.startswith("amqp") or is_in_memory(conf.BROKER_URL)
    )
