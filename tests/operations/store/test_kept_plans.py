"""A session keeps the plans of its statements, and the tables grow meanwhile."""

import pytest
from django.db import connection

from operations.models import Operation
from operations.store.claiming import claims
from operations.store.database import fetch_all
from operations.store.ended import reading
from operations.store.ending import cancellation, deferral, settlement
from operations.store.ending.ending_types import Defer, Done, Retry
from operations.store.housekeeping.statistics import analyze_outgrown_tables
from operations.store.running import heartbeats
from tests.lab.accepting import accept, backlog, owner
from tests.operations.store.steps import FAILURE, RETENTION, claim

pytestmark = pytest.mark.slow

#: Rows that arrive after the plans were made.
BACKLOG = 5_000


@pytest.fixture(autouse=True)
def _own_connection(settings):
    """Only there are statements prepared."""
    settings.SEKALI_ROLE = "dispatcher"


def pages_read() -> int:
    """By all statements on operations so far, without the tests' own and the foreign keys'."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements AS s "
            "JOIN pg_database AS d ON d.oid = s.dbid AND d.datname = current_database() "
            "WHERE query ~ 'operations_operation' "
            "AND query !~ '^DELETE|^ANALYZE|generate_series|FROM ONLY'"
        )
        ((pages,),) = cursor.fetchall()
    return int(pages or 0)


def make_attempts() -> None:
    """Run each statement of a worker, and what a client may ask meanwhile."""
    for ending in (Done(None), Retry(FAILURE, 60), Defer(60, "", began=True)):
        id = accept("scripted.split", publish=False, on="r")
        Operation.objects.filter(pk=id).update(priority=1)  # ahead of the backlog
        assert reading.find(id, owner=owner()) is not None
        held = claim(id, "scripted.split")
        waiting = accept("scripted.split", publish=False, on="r")
        assert reading.exists(waiting, "scripted.split")
        assert deferral.set_aside(waiting, "scripted.split") is not None
        assert cancellation.cancel(waiting, owner=owner(), versions=None) is not None
        heartbeats.renew_all([held.row])
        claims.fence(held.row)
        if isinstance(ending, Defer):
            deferral.defer(held.row, ending)
        else:
            settlement.settle(held.row, ending, retention=RETENTION)


@pytest.mark.in_ci("VACUUM*")
@pytest.mark.new_database
@pytest.mark.usefixtures("statement_counts")
@pytest.mark.parametrize(("statistics", "pages"), [("VACUUM ANALYZE", 400), ("ANALYZE", 2_000)])
def test_a_plan_made_on_an_idle_platform_does_not_read_a_later_backlog(
    statistics: str, pages: int
) -> None:
    """A worker that started before the backlog is as fast as one that started after it.

    Without ``VACUUM``, the table has pages but no rows, and PostgreSQL expects that to remain so.
    Then a few statements read some of the backlog; all of it would be tens of thousands of pages.
    """
    with connection.cursor() as cursor:
        backlog(BACKLOG, user=owner())
        cursor.execute("DELETE FROM operations_operation")
        cursor.execute(f"{statistics} operations_operation")
    for _ in range(7):  # PostgreSQL keeps a plan from the sixth run on
        make_attempts()
    before = pages_read()
    make_attempts()
    idle = pages_read() - before
    backlog(BACKLOG, "scripted.split", user=owner(), resource="r", analyze=False)
    analyze_outgrown_tables()
    make_attempts()  # planning reads pages too
    before = pages_read()
    make_attempts()
    assert pages_read() - before < idle + pages


@pytest.mark.parametrize("rows", [0, BACKLOG])
def test_postgresql_keeps_the_plans_without_being_forced_to(database, broker, rows):
    """Planning a claim takes ten times as long as running it."""
    backlog(rows, user=owner(), analyze=bool(rows))
    for number in range(12):
        for kind, on in (("scripted.local", ""), ("scripted.fifo", f"r{number}")):
            id = accept(kind, on=on)
            settlement.settle(claim(id, kind).row, Done(None), retention=RETENTION)
    plans = fetch_all("SELECT statement, generic_plans FROM pg_prepared_statements", {})
    assert len(plans) >= 5
    assert [plan["statement"] for plan in plans if not plan["generic_plans"]] == []
