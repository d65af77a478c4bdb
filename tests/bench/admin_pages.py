"""Time every admin page over a large database: ``python -m tests.bench.admin_pages --rows N``.

The operations span 30 days, each with a key and, once it has run, an attempt. 2% each are dead,
failed and scheduled, and the newest 1% are queued or retrying. One user owns a third. Each dead
letter has an audit entry and is part of one replay run. Exits with 1 if a page takes a second or
more.
"""

import argparse
import os
import statistics
import sys
import time
import uuid
from contextlib import contextmanager
from datetime import timedelta

import django
from django.core.management import call_command
from django.db import connection
from django.test import Client

TABLES = ["operations_operation", "operations_idempotencyrecord", "operations_attempt"]
#: Building indexes and checking constraints afterwards is many times faster.
REBUILD = """
SELECT format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname),
    format('ALTER TABLE %%s ADD CONSTRAINT %%I %%s %%s', conrelid::regclass, conname,
        pg_get_constraintdef(oid), CASE WHEN contype <> 'u' THEN 'NOT VALID' END)
FROM pg_constraint WHERE conrelid = ANY(%(tables)s::regclass[]) AND contype IN ('f', 'u', 'c')
UNION ALL
SELECT 'DROP INDEX ' || indexrelid::regclass, pg_get_indexdef(indexrelid)
FROM pg_index WHERE indrelid = ANY(%(tables)s::regclass[])
  AND indexrelid NOT IN (SELECT conindid FROM pg_constraint)
"""
LOAD = """
INSERT INTO auth_user (id, username, password, first_name, last_name, email, is_staff,
    is_superuser, is_active, date_joined)
SELECT n, 'user-' || n, '', '', '', '', false, false, true, now()
FROM generate_series(1000, 10999) AS n;

INSERT INTO operations_operation (id, owner_id, kind, payload, payload_revision, resource, state,
    claimed_by, not_before, due_at, finished_at, error, effects_began, attempts, losses, bugs,
    deferrals, request_id, traceparent, created_at, version, asleep)
SELECT (lpad(to_hex((date_part('epoch', at) * 1000)::bigint), 12, '0')
        || '7' || lpad(to_hex(n), 19, '0'))::uuid,
    CASE WHEN n % 3 = 0 THEN 1000 ELSE 1000 + n % 10000 END,
    CASE WHEN n < 20 THEN 'scripted.fifo' WHEN n % 7 = 0 THEN 'scripted.split'
        ELSE 'scripted.local' END,
    jsonb_build_object('label', 'order-' || n, 'number', n), 1, 'account:' || n % 10007, state, '',
    due, CASE WHEN state = 'pending' THEN due END, CASE WHEN state <> 'pending' THEN at END,
    CASE WHEN state IN ('dead', 'failed') THEN jsonb_build_object() END, false,
    (state <> 'pending' OR n % 10 = 5)::int, 0, 0, 0, 'request-' || n, '', at, 1, n % 50 = 3
FROM generate_series(1, {rows}) AS n,
    LATERAL (SELECT now() - interval '720 hours' * (1 - n::float8 / {rows}) AS at) AS accepted,
    LATERAL (SELECT CASE WHEN n % 50 = 3 THEN at + interval '40 days' ELSE at END AS due,
        CASE WHEN n % 50 = 3 OR n > {rows} * 0.99 THEN 'pending' WHEN n % 50 = 1 THEN 'dead'
            WHEN n % 50 = 2 THEN 'failed' ELSE 'done' END AS state) AS chosen;

INSERT INTO operations_idempotencyrecord (owner_id, kind, key, fingerprint, fingerprint_version,
    operation_id, replays, created_at, expires_at)
SELECT owner_id, kind, 'key-' || seq, '', 1, id, 0, created_at, created_at + interval '45 days'
FROM operations_operation;

INSERT INTO operations_attempt (operation_id, epoch, kind, worker, queued_at, started_at,
    finished_at, outcome, category, dependency, error_type, message)
SELECT id, seq, kind, 'worker', created_at,
    created_at, created_at + interval '1 ms' * 2 ^ (seq % 1009 / 80.0),
    CASE state WHEN 'pending' THEN 'retry' WHEN 'failed' THEN 'refused' ELSE state END,
    '', '', '', ''
FROM operations_operation WHERE attempts > 0;

INSERT INTO operations_deadletter (operation_id, kind, idempotency_key, attempts, category,
    dependency, error_type, message, traceback, signature, queue, state, created_at, reason)
SELECT id, kind, '', 1, 'bug', '', 'RuntimeError', 'boom ' || seq, '', (seq % 997)::text, '',
    'open', created_at, ''
FROM operations_operation WHERE state = 'dead';

INSERT INTO operations_auditentry (author_name, action, subject, reason)
SELECT 'root', 'operation.run_now', 'operation:' || operation_id, 'incident'
FROM operations_deadletter;

INSERT INTO operations_replayrun (action, filter, digest, author_name, reason, force, canary, rate,
    failure_limit, state, last_letter, starts_at, failed, skipped)
SELECT 'replay', jsonb_build_object(), '', 'root', '', false, 10, 20, 0.2, 'done', max(id), now(),
    count(*) / 5, count(*) - count(*) / 5
FROM operations_deadletter;

INSERT INTO operations_replayitem (run_id, letter, operation, seq, state)
SELECT 1, id, operation_id, id, CASE WHEN id % 5 = 0 THEN 'failed' ELSE 'skipped' END
FROM operations_deadletter
"""


def load(rows):
    from operations.store.housekeeping import ledger_totals

    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 0")
        cursor.execute("SET lock_timeout = 0")
        cursor.execute("SET maintenance_work_mem = '512MB'")
        cursor.execute(REBUILD, {"tables": TABLES})
        drops, builds = zip(*cursor.fetchall(), strict=True)
        for sql in (*drops, *LOAD.format(rows=rows).split(";"), *builds, "VACUUM ANALYZE"):
            cursor.execute(sql)
    ledger_totals.update()


def pages(rows):
    """URLs to visit. ``URL#action`` is the confirmation of an action on all rows of that list."""
    from operations.admin.search import STATES
    from operations.models import DeadLetter, IdempotencyRecord

    letter = DeadLetter.objects.earliest("pk")
    start, end = ((letter.created_at + timedelta(days=days)).date() for days in (10, 11))
    past = f"since={start}&until={end}"
    terms = ("key-77", "request-77", "user-1007", "a@example.org", "account:7", "missing")
    scopes = ("", "kind=scripted.split", "kind=scripted.fifo", "period=week", "q=user-1000")
    letters = (
        *("", "text=missing", "owner=user-1000", "owner=user-1001", "kind=none", past),
        *("category=bug", "dependency=none", "state=any", f"group={letter.signature}"),
    )
    return [
        *(f"overview/?period={period}" for period in ("hour", "day", "week")),
        "overview/runbook/backlog.md",
        *(f"operation/?state={state}&{scope}" for state in ("", *STATES) for scope in scopes),
        *(f"operation/?q={term}" for term in (letter.operation_id, *terms)),
        *(f"operation/?{query}" for query in (past, "parent_step=1", f"p={min(200, rows // 50)}")),
        "operation/?kind=scripted.local",
        "operation/?kind=scripted.fifo&q=user-1000",
        "operation/?kind=scripted.fifo&period=month&q=order-7",
        f"operation/?kind=scripted.local&period=day&q=order-{rows - 1}",
        f"operation/?kind=scripted.local&{past}&q=missing",
        *(f"operation/?{scope}#{action}" for scope in scopes for action in ("cancel", "run_now")),
        f"operation/{letter.operation_id}/change/",
        f"operation/{IdempotencyRecord.objects.get(key=f'key-{rows}').operation_id}/change/",
        *(f"deadletter/?{query}" for query in letters),
        *(f"deadletter/decide/?action=replay&{query}" for query in letters),
        "deadletter/decide/?action=discard",
        *(f"deadletter/{letter.pk}/{page}/" for page in ("change", "edit")),
        *(f"lettergroup/{page}" for page in ("", "?q=missing", f"{letter.signature}/change/")),
        "kindcontrol/",
        *(f"kindcontrol/scripted.local/change/?period={name}" for name in ("hour", "day", "week")),
        *(f"idempotencyrecord/{page}" for page in ("", "?q=key-77", "1/change/")),
        *(f"auditentry/{page}" for page in ("", "?q=missing", "1/change/")),
        *("replayrun/", "replayrun/1/change/", "worker/", "schedule/", "apitoken/", "ownerquota/"),
    ]


def visit(client, page):
    url, _, action = f"/admin/operations/{page}".partition("#")
    form = {"action": action, "index": 0, "select_across": 1, "_selected_action": uuid.uuid4()}
    response = client.post(url, form, follow=True) if action else client.get(url)
    assert response.status_code == 200, page


def measure(rows):
    """Print the median of three requests for each page, and return the largest."""
    from django.contrib.auth.models import User

    client, medians = Client(), []
    client.force_login(User.objects.create_superuser("root"))
    for page in pages(rows):
        times = []
        for _ in range(3):
            started = time.perf_counter()
            visit(client, page)
            times.append(time.perf_counter() - started)
        medians.append(statistics.median(times))
        sys.stdout.write(f"{medians[-1] * 1000:6.0f} ms  {page}\n")
    return max(medians)


@contextmanager
def empty_project():
    """Set Django up, with a migrated database on the lab's servers."""
    from tests.lab import plugin  # points the settings at the lab's servers
    from tests.lab.services import DATABASE

    lab = plugin.lab()
    try:
        for server in lab.servers:
            server.start()
        lab.postgres.create(DATABASE)
        os.environ.update(DJANGO_SETTINGS_MODULE="config.settings", LOG_LEVEL="WARNING")
        django.setup()
        call_command("migrate", verbosity=0)
        yield
    finally:
        lab.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=5_000_000)
    rows = parser.parse_args().rows
    with empty_project():
        started = time.perf_counter()
        load(rows)
        sys.stdout.write(f"Loaded {rows:,} operations in {time.perf_counter() - started:.0f} s\n")
        return int(measure(rows) >= 1)


if __name__ == "__main__":
    sys.exit(main())
