"""The search by argument on a large table. ``SEARCH_ROWS=5000000`` with ``-s`` measures it."""

import json
import os
import time

import pytest
from django.db import connection

from operations.celery.calls import message
from operations.models import Operation
from operations.operators.tasks import finding
from tests.lab.durable import declare
from tests.lab.query_plans import explained

pytestmark = [pytest.mark.slow, pytest.mark.new_database]
ROWS = int(os.environ.get("SEARCH_ROWS", "20000"))

_FILL = """
INSERT INTO operations_operation
    (id, kind, payload, payload_revision, resource, state, epoch, claimed_by, not_before,
     effects_began, attempts, losses, bugs, deferrals, request_id, traceparent, created_at,
     finished_at, version)
SELECT (lpad(to_hex(1700000000000 + n), 12, '0') || '70008000000000000000')::uuid, 'celery:mail',
    CASE WHEN n %% %(every)s = 0
        THEN jsonb_set(%(whole)s::jsonb, '{args,0}', to_jsonb(n %% (%(rows)s / 4)))
        ELSE %(erased)s::jsonb END,
    1, '', 'done', n, '', now(), false, 1, 0, 0, 0, '', '', now(), now(), 1
FROM generate_series(1, %(rows)s::bigint) AS n
"""


@pytest.mark.parametrize("every", [100, 1], ids=["few keep arguments", "all keep arguments"])
def test_it_reads_a_window_at_a_time_and_no_erased_call(durable_app, database, every):
    declare(durable_app, lambda customer, to: (customer, to), name="mail").delay(1, "a@example.org")
    whole = Operation.objects.get().payload
    payloads = {"whole": json.dumps(whole), "erased": json.dumps(message.erased(whole))}
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 0")
        cursor.execute(_FILL, {"rows": ROWS, "every": every, **payloads})
        cursor.execute("VACUUM ANALYZE operations_operation")
    pages = []
    while not pages or pages[-1].before:
        began = time.monotonic()
        pages.append(finding.find("4700", limit=50, before=pages[-1].before if pages else None))
        print(f"{ROWS:,} rows: {len(pages[-1].ids)} found in {time.monotonic() - began:.2f} s")  # noqa: T201
    assert sum(len(page.ids) for page in pages) == 4
    with explained() as statements:
        finding.find("4700", limit=50)
    assert max(each.rows for each in statements) <= min(ROWS // every, ROWS / 2, finding.WINDOWS[1])
