"""A dispatcher asks the same questions in each round, and PostgreSQL plans each of them once."""

import math

import pytest
from django.db import DataError, connection, transaction

from operations.engine.broker import get_broker
from operations.models import KindControl
from operations.running.dispatch import dispatcher
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.database import execute, fetch_all, finds_any, polling, prepared
from tests.lab import accepting
from tests.lab.many_calls import read_so_far

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database"), pytest.mark.new_database]

AMONG = "SELECT n FROM numbers WHERE n = ANY(%(wanted)s::int[]) AND '%%' <> %(text)s"
WANTED = {"wanted": [1, 2], "text": "it's $1"}


@pytest.fixture(autouse=True)
def _polling(database, settings, monkeypatch):
    settings.SEKALI_ROLE = "dispatcher"
    monkeypatch.setattr(prepared, "SLOW", math.inf)
    monkeypatch.setattr(prepared, "PLAN_AGE", math.inf)
    sql("CREATE TEMP TABLE numbers (n int PRIMARY KEY)")
    with polling():
        yield


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def uses(about="numbers"):
    """How often each kept plan has run."""
    kept = f"SELECT generic_plans FROM pg_prepared_statements WHERE statement LIKE '%{about}%'"
    return [count for (count,) in sql(kept)]


def ask(times, values=WANTED, **options):
    for _ in range(times):
        rows = fetch_all(AMONG, values, **options)
    return [row["n"] for row in rows]


def test_a_statement_keeps_its_plan_while_its_values_stay_the_same():
    values = {**WANTED, "wanted": [1, 2]}
    assert (ask(1, values), uses()) == ([], [])
    assert (ask(2, values), uses()) == ([], [2])
    sql("INSERT INTO numbers VALUES (2), (3)")
    assert (ask(1, values), uses()) == ([2], [3])
    values["wanted"].append(3)
    assert (ask(1, values), uses()) == ([2, 3], [])


def test_a_transaction_and_several_statements_at_once_keep_none():
    with transaction.atomic():
        ask(3)
    assert [execute("SELECT 1; SELECT FROM numbers", {}) for _ in range(3)] == [0, 0, 0]
    assert uses() == []


@pytest.mark.parametrize("limit", ["SLOW", "PLAN_AGE"])
def test_a_plan_that_was_slow_or_is_old_is_made_again(monkeypatch, limit):
    monkeypatch.setattr(prepared, limit, 0)
    ask(4)
    assert uses() == [1]


def test_a_kept_plan_avoids_sequential_scans_and_leaves_the_session_as_it_was():
    sql("INSERT INTO numbers VALUES (1); ANALYZE numbers")
    ask(2, indexed=True)
    ((name,),) = sql("SELECT name FROM pg_prepared_statements WHERE statement LIKE '%numbers%'")
    assert "Seq Scan" not in str(sql(f"EXPLAIN EXECUTE {name}"))
    assert sql("SHOW enable_seqscan") == [("on",)]


@pytest.mark.parametrize("change", ["DEALLOCATE ALL", "ALTER TABLE numbers ALTER n TYPE bigint"])
def test_it_survives_a_reset_and_a_migration(change):
    sql("INSERT INTO numbers VALUES (1)")
    ask(3)
    sql(change)
    assert ask(1) == ask(3) == [1]


def test_an_error_is_raised_as_django_raises_it():
    for _ in range(2):
        execute("SELECT 1 / n FROM numbers", {})
    sql("INSERT INTO numbers VALUES (0)")
    with pytest.raises(DataError):
        execute("SELECT 1 / n FROM numbers", {})


def test_a_query_that_was_built_once_finds_later_rows():
    def query():
        return KindControl.objects.filter(kind__startswith="100%")

    assert [finds_any(query) for _ in range(3)] == [False] * 3
    KindControl.objects.create(kind="100% new")
    assert finds_any(query)


def test_plans_for_an_empty_table_do_not_read_a_new_backlog_again_and_again(broker, monkeypatch):
    """Even where the dispatcher does not own the table, and so cannot have it analyzed."""
    monkeypatch.setattr(dispatcher, "analyze_outgrown_tables", lambda: None)
    sql("VACUUM ANALYZE operations_operation")

    def make_round():
        Dispatcher(get_broker()).run(lambda _: True)
        with connection.cursor() as cursor:
            return read_so_far(cursor)[1]

    for _ in range(3):
        make_round()
    assert len(uses("operations_operation")) >= 5
    waiting = 2_000
    accepting.backlog(waiting, kind="scripted.strict", user=accepting.owner(), analyze=False)
    with connection.cursor() as cursor:
        before = read_so_far(cursor)[1]
    assert make_round() - before < 10 * waiting
