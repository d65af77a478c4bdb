"""Sekali prepares its own statements, and leaves the connection as it found it."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import psycopg
import pytest
from django.db import DataError, IntegrityError, OperationalError, connection, transaction
from django.db.backends.signals import connection_created
from django.db.utils import ProgrammingError
from django.test.utils import CaptureQueriesContext
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from pytest_django import Settings

from operations.formats.choices import State
from operations.running.attempts.endings import seconds_deferred
from operations.store.database import execute, fetch_all, fetch_one, prepared

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

_TEXT = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]))


@pytest.fixture(autouse=True)
def _own_connection(settings):
    """Only there are statements prepared."""
    settings.SEKALI_ROLE = "dispatcher"


@pytest.fixture
def numbers(database) -> None:
    """A table that the statements of a test can change."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMP TABLE IF NOT EXISTS numbers (n int)")
        cursor.execute("TRUNCATE numbers")


ADD = "INSERT INTO numbers VALUES (%(n)s) RETURNING n"
READ = "SELECT n FROM numbers ORDER BY n"


_REFUSE_AT_COMMIT = """
CREATE TEMP TABLE effects (n int);
CREATE FUNCTION pg_temp.refuse() RETURNS trigger LANGUAGE plpgsql
AS $$ BEGIN RAISE {error}; END $$;
CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON effects DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION pg_temp.refuse();
"""


def stored() -> list[int]:
    return [row["n"] for row in fetch_all(READ, {}, prepared=True)]


def prepared_on_server() -> int:
    row = fetch_one("SELECT count(*) AS n FROM pg_prepared_statements", {})
    assert row is not None
    return int(row["n"])


@hypothesis_settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(text=_TEXT, texts=st.lists(_TEXT, max_size=5))
def test_any_text_comes_back_as_it_was_sent(text: str, texts: list[str]) -> None:
    sql = "SELECT %(text)s AS text, %(texts)s::text[] AS texts, %(text)s || '%%' AS more"
    row = fetch_one(sql, {"texts": texts, "text": text}, prepared=True)
    assert row == {"text": text, "texts": texts, "more": f"{text}%"}


def test_other_values_are_sent_as_their_columns_need_them() -> None:
    row = fetch_one(
        "SELECT extract(epoch FROM %(delay)s)::float8 AS delay, %(state)s = 'done' AS is_done",
        {"delay": timedelta(days=2, microseconds=5), "state": State.DONE},
        prepared=True,
    )
    assert row == {"delay": 172_800.000005, "is_done": True}


@pytest.mark.parametrize("value", ["a\0b", ["a", "\0"]])
def test_text_that_postgresql_cannot_store_is_refused_and_not_cut(value: Any) -> None:
    with pytest.raises(DataError, match="NUL"):
        fetch_one("SELECT %(value)s AS value", {"value": value}, prepared=True)


def test_a_value_may_have_another_type_at_each_call() -> None:
    for value in (1, 1.5, None, "2", 2**40):
        row = fetch_one("SELECT %(value)s::text AS value", {"value": value}, prepared=True)
        assert row == {"value": None if value is None else str(value)}


def test_a_statement_is_planned_once_for_each_session() -> None:
    before = prepared_on_server()
    for number in range(5):
        assert fetch_one("SELECT %(n)s AS once", {"n": number}, prepared=True) == {"once": number}
    assert prepared_on_server() == before + 1


def test_only_constants_without_content_are_written_into_the_statement():
    sql = "SELECT %(value)s::text AS specialized"
    values = [None, True, False, "", 0, 1, "'; --", "x"]
    rows = [fetch_one(sql, {"value": value}, prepared=True)["specialized"] for value in values]
    assert rows == [None, "true", "false", "", "0", "1", "'; --", "x"]
    plans = fetch_all("SELECT * FROM pg_prepared_statements WHERE statement ~ 'specialized'", {})
    expected = {sql % {"value": text} for text in ("NULL", "true", "false", "''", "$1")}
    assert {plan["statement"] for plan in plans} == expected


def test_nothing_is_prepared_behind_a_pooler(settings: Settings) -> None:
    settings.SEKALI_DATABASE_POOLED = True
    before = prepared_on_server()
    for number in range(5):
        assert fetch_one("SELECT %(n)s AS pooled", {"n": number}, prepared=True) == {
            "pooled": number
        }
    assert prepared_on_server() == before


@pytest.mark.usefixtures("numbers")
@pytest.mark.parametrize("change", ["DEALLOCATE ALL", "ALTER TABLE numbers ALTER n TYPE bigint"])
def test_a_statement_that_the_session_has_no_longer_is_prepared_again(change: str) -> None:
    """A migration has changed a column, or something in between has reset the session."""
    execute(ADD, {"n": 1}, prepared=True)
    assert stored() == [1]
    with connection.cursor() as cursor:
        cursor.execute(change)
    assert stored() == [1]

    with connection.cursor() as cursor:
        cursor.execute(change.replace("bigint", "smallint"))
    # Nothing can be repeated inside a transaction. The next one succeeds.
    with pytest.raises(OperationalError, match="Repeat the transaction"), transaction.atomic():
        connection.cursor().execute("SELECT 1")
        stored()
    with transaction.atomic():
        assert stored() == [1]


@pytest.mark.usefixtures("numbers")
def test_the_first_statement_of_a_transaction_is_part_of_it() -> None:
    with transaction.atomic():
        execute(ADD, {"n": 1}, prepared=True)
        transaction.set_rollback(True)
    assert stored() == []


@pytest.mark.usefixtures("numbers")
def test_a_project_may_have_psycopg_prepare_its_own_queries(monkeypatch):
    """Psycopg then drops all plans of the session at each rollback."""
    monkeypatch.setattr(connection.connection, "prepare_threshold", 0)
    for number in range(2):
        with transaction.atomic():
            execute(ADD, {"n": number}, prepared=True)
            with transaction.atomic():
                psycopg.Cursor(connection.connection).execute("SELECT 1")
                transaction.set_rollback(True)
            assert stored() == [*range(number + 1)]


def test_a_first_statement_begins_its_transaction_at_the_projects_level(monkeypatch):
    connection.ensure_connection()
    level = psycopg.IsolationLevel.REPEATABLE_READ
    monkeypatch.setattr(connection.connection, "isolation_level", level)
    with transaction.atomic():
        row = fetch_one("SHOW transaction_isolation", {}, prepared=True)
    assert row == {"transaction_isolation": "repeatable read"}


def test_a_session_keeps_a_limited_number_of_plans(monkeypatch):
    monkeypatch.setattr(prepared, "MOST", 3)
    for number in range(10):
        assert fetch_one(f"SELECT {number} AS n", {}, prepared=True) == {"n": number}
        assert prepared_on_server() <= 4


def test_a_statement_may_run_inside_a_pipeline_of_the_project():
    connection.ensure_connection()
    with connection.connection.pipeline():
        execute("SELECT 1", {}, prepared=True)
    assert fetch_one("SELECT 2 AS n", {}, prepared=True) == {"n": 2}


def test_a_session_that_the_server_has_ended_gives_an_operational_error():
    with pytest.raises(OperationalError, match="terminating connection"):
        execute("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(9)", {}, prepared=True)
    connection.close()


def test_a_statement_whose_own_commit_fails_has_no_result() -> None:
    """The server has sent its rows before that."""
    with connection.cursor() as cursor:
        cursor.execute(_REFUSE_AT_COMMIT.format(error="unique_violation"))
    with pytest.raises(IntegrityError):
        fetch_one("INSERT INTO effects VALUES (1) RETURNING n", {}, prepared=True)
    assert fetch_all("SELECT n FROM effects", {}, prepared=True) == []


def test_a_kept_cursor_does_not_let_a_test_past_the_ban_on_queries(settings, django_db_blocker):
    settings.SEKALI_ROLE = "api"
    assert fetch_one("SELECT 1 AS n", {}, prepared=True) == {"n": 1}
    with django_db_blocker.block(), pytest.raises(RuntimeError, match="not allowed"):
        fetch_one("SELECT 1 AS n", {}, prepared=True)


def test_the_log_of_statements_shows_them() -> None:
    with CaptureQueriesContext(connection) as queries:
        fetch_one("SELECT %(n)s AS shown", {"n": 1}, prepared=True)
    assert [query["sql"] for query in queries] == ["SELECT 1 AS shown"]


def test_an_error_has_the_type_that_django_gives_it() -> None:
    with pytest.raises(ProgrammingError, match="no_such_table") as raised:
        fetch_one("SELECT 1 AS n FROM no_such_table", {}, prepared=True)
    assert raised.value.__cause__.sqlstate == "42P01"  # type: ignore[union-attr]


def test_the_queries_of_the_project_keep_their_settings():
    show = "SELECT current_setting('enable_seqscan') AS scans"
    assert fetch_all(show, {}, indexed=True) == [{"scans": "off"}]
    assert fetch_all(show, {}, prepared=True) == [{"scans": "on"}]
    assert connection.connection.prepare_threshold is None
    with transaction.atomic():
        fetch_all(show, {}, indexed=True)
        assert fetch_all(show, {}) == [{"scans": "on"}]


def with_context(run, sql, *rest):
    """A wrapper like that of django-pghistory."""
    return run(f"SELECT set_config('app.user', 'ana', true); {sql}", *rest)


def read_context():
    return fetch_one("SELECT current_setting(%(n)s) AS name", {"n": "app.user"}, prepared=True)


def test_a_wrapper_may_put_a_statement_in_front():
    with connection.execute_wrapper(with_context):
        assert read_context() == {"name": "ana"}


def test_a_wrapper_may_be_added_when_the_connection_opens(monkeypatch):
    def add_wrapper(connection, **_):
        monkeypatch.setattr(connection, "execute_wrappers", [with_context])

    connection.close()
    connection_created.connect(add_wrapper)
    try:
        assert read_context() == {"name": "ana"}
    finally:
        connection_created.disconnect(add_wrapper)


@pytest.mark.parametrize("prepared", [False, True])
def test_rows_are_the_same_with_any_options_of_the_project(prepared, settings, monkeypatch):
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Jakarta"
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "server_side_binding", True)
    connection.close()
    at = datetime(2026, 2, 28, 23, 59, tzinfo=UTC)
    sql = "SELECT %(at)s AS at, %(data)s::jsonb AS data"
    rows = fetch_all(sql, {"at": at, "data": '"7"'}, prepared=prepared, indexed=True)
    assert rows == [{"at": at, "data": "7"}]


def test_the_rows_of_a_cursor_on_the_server_are_no_cancellation():
    """The soft time limit asks this about whatever a wait for the database has returned."""
    assert not prepared.was_cancelled([("57014",)])


def test_a_change_of_the_clocks_does_not_count_as_waiting():
    """Without ``USE_TZ`` rows have local times, which Python subtracts as a wall clock would."""
    before = datetime(2026, 3, 29, 0, 59, 58, tzinfo=UTC)
    since, now = (
        (before + timedelta(seconds=later)).astimezone(ZoneInfo("Europe/Berlin"))
        for later in (0, 5)
    )
    claim = SimpleNamespace(row=SimpleNamespace(deferred_since=since, started_at=now))
    assert (seconds_deferred(claim), (now - since).seconds) == (5, 3605)
