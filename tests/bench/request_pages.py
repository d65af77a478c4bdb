"""The CPU time of the pages of requests: ``python -m tests.bench.request_pages --rows N``.

The requests span three days and come from 10,000 users. Each has a body of 300 bytes and a call.
One in ten ran without a transaction, and one in a thousand of those has failed. The time is that
of Django and of PostgreSQL together. Exits with 1 if the list or a search by key takes a second.
"""

import argparse
import statistics
import sys
import time
import uuid

import psutil
from django.db import connection
from django.test import Client

from tests.bench.admin_pages import empty_project, visit

LOAD = """
INSERT INTO auth_user (id, username, password, first_name, last_name, email, is_staff,
    is_superuser, is_active, date_joined)
SELECT n, 'user-' || n, '', '', '', '', false, false, true, now()
FROM generate_series(1000, 10999) AS n;

INSERT INTO operations_storedresponse (id, key, owner, fingerprint, status, headers, body, calls,
    created_at, expires_at, method, path, repeats, non_atomic)
SELECT md5(n::text)::uuid, md5('key' || n)::uuid, 1000 + n % 10000, repeat('f', 64),
    CASE WHEN n % 10000 = 0 THEN 500 ELSE 201 END, '[["Content-Type", "application/json"]]',
    repeat('b', 300)::bytea, ARRAY[md5('call' || n)::uuid], at, at + interval '3 days',
    'POST', '/orders/' || n || '/pay', (n % 100 = 1)::int, n % 10 = 0
FROM generate_series(1, {rows}) AS n,
    LATERAL (SELECT now() - interval '72 hours' * (1 - n::float8 / {rows}) AS at) AS arrived;

VACUUM ANALYZE
"""


def load(rows):
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 0")
        # Other processes of PostgreSQL would not be counted.
        cursor.execute("SET max_parallel_workers_per_gather = 0")
        for sql in LOAD.format(rows=rows).split(";"):
            cursor.execute(sql)


def pages():
    """Return the pages that must be quick, and the others."""
    from operations.models import Requests
    from tests.lab.accepting import accept

    oldest = Requests.objects.earliest("expires_at")
    quick = [
        *("requests/", "requests/?p=200", f"requests/{oldest.public_id}/change/"),
        *(f"{page}/?q={oldest.key}" for page in ("requests", "operation")),
        f"requests/?q={uuid.uuid4()}",
    ]
    others = [
        *(f"requests/?q={text}" for text in ("missing", "user-1007", oldest.path, "/orders/*")),
        *("requests/?only=repeated", "requests/?only=unknown", "operation/?q=user-1007"),
        *("overview/", f"operation/{accept(publish=False)}/change/"),
    ]
    return quick, others


def cpu_seconds():
    backend = psutil.Process(connection.connection.info.backend_pid).cpu_times()
    return time.process_time() + backend.user + backend.system


def measure(client, page):
    """Print the median of three requests, and return it."""
    times = []
    for _ in range(3):
        started = cpu_seconds()
        visit(client, page)
        times.append(cpu_seconds() - started)
    sys.stdout.write(f"{statistics.median(times) * 1000:6.0f} ms  {page}\n")
    return statistics.median(times)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    rows = parser.parse_args().rows
    with empty_project():
        from django.contrib.auth.models import User

        load(rows)
        client = Client()
        client.force_login(User.objects.create_superuser("root"))
        quick, others = pages()
        times = {page: measure(client, page) for page in (*quick, *others)}
        return int(any(times[page] >= 1 for page in quick))


if __name__ == "__main__":
    sys.exit(main())
