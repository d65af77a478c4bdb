"""Vacuum costs each operation the same at ten times the size, and so does the operation itself."""

import os
import re

import pytest

from tests.lab.services import DATABASE
from tests.operations.store.large_table import costs, store

pytestmark = pytest.mark.slow

#: ``VACUUM_ROWS=500000`` takes some minutes.
FEW = int(os.environ.get("VACUUM_ROWS", "200000"))
OPTIONS = "SELECT reloptions FROM pg_class WHERE relname = 'operations_operation'"
#: The three versions of a row, for a backlog. That leaves the most entries in the small indexes.
LIFE = """
INSERT INTO operations_operation
    (id, kind, payload, payload_revision, resource, state, claimed_by, not_before, due_at,
     effects_began, attempts, losses, bugs, deferrals, request_id, traceparent, created_at, version)
SELECT gen_random_uuid(), 'scripted.local', '{{}}', 1, '', 'pending', '', now(), now(),
    false, 0, 0, 0, 0, '', '', now(), 1
FROM generate_series(1, {count});
UPDATE operations_operation SET state = 'running', epoch = seq, claimed_by = 'w'
WHERE state = 'pending';
UPDATE operations_operation SET state = 'done', claimed_by = '', due_at = NULL, finished_at = now()
WHERE state = 'running';
"""


def operations_between_vacuums(session, rows):
    """By autovacuum's rules. Each operation inserts one row, and leaves two dead ones."""
    options = dict(each.split("=") for each in session.execute(OPTIONS).fetchone()[0])
    assert options["autovacuum_vacuum_insert_threshold"] == "-1"
    factor = float(options["autovacuum_vacuum_scale_factor"])
    return int(int(options["autovacuum_vacuum_threshold"]) + factor * rows) // 2


def pages_just_before_a_vacuum(session, rows):
    count, notices = operations_between_vacuums(session, rows), []
    session.execute(LIFE.format(count=count))
    costs(session)  # the first scans mark the dead entries
    pages = costs(session)
    session.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    session.execute("VACUUM VERBOSE operations_operation")
    usage = re.search(r"buffer usage: (\d+) hits, (\d+) ", "\n".join(notices))
    return pages | {"vacuum": sum(map(int, usage.groups())) / count}


def test_vacuums_get_rarer_as_the_table_grows(lab, database):
    with lab.postgres.connect(f"{DATABASE}_one") as session:
        few, many = (operations_between_vacuums(session, rows) for rows in (10**7, 10**8))
    assert many > 9 * few


@pytest.mark.new_database
@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("database", "broker", "locks", "cache_server")
def test_an_operation_costs_the_same_at_ten_times_the_size(lab):
    with lab.postgres.connect(f"{DATABASE}_one") as session:
        store(session, 1, FEW)
        few = pages_just_before_a_vacuum(session, FEW)
        store(session, FEW + 1, 10 * FEW)
        many = pages_just_before_a_vacuum(session, 10 * FEW)
    print(few, many, sep="\n")  # noqa: T201  (the figures of the manual)
    # The indexes are deeper, and the fixed part of the threshold no longer counts.
    for step in ("accept", "claim", "settle", "vacuum"):
        assert many[step] <= 1.5 * few[step], step
