"""Repeating statements after errors of the database."""

from unittest import mock

import pytest
from django.db import OperationalError, connection, transaction

from operations.engine.attempts.executor import execute
from operations.models import Attempt
from operations.running.attempts import DeliveryOutcome
from operations.store.database import CONTENTION_TRIES, DatabaseUnavailable, RowLocked, persistently
from operations.store.waiting.outbox import enqueue_due
from tests.lab.accepting import accept

pytestmark = pytest.mark.slow

RAISE = "DO $$ BEGIN RAISE EXCEPTION 'as asked' USING ERRCODE = '{code}'; END $$"


class Statement:
    """Fails a number of times, with a real error of the server, and then returns 42."""

    def __init__(self, code: str, failures: int) -> None:
        self.code = code
        self.failures = failures
        self.calls = 0

    def __call__(self) -> int:
        self.calls += 1
        with connection.cursor() as cursor:
            if self.calls <= self.failures:
                cursor.execute(RAISE.format(code=self.code))
            cursor.execute("SELECT 42")
            return int(cursor.fetchone()[0])


@pytest.fixture(autouse=True)
def fresh(database: str) -> None:
    """Each test has its own connection."""


@pytest.mark.new_database
@pytest.mark.parametrize("code", ["40001", "40P01"])
def test_a_conflict_is_tried_again_a_limited_number_of_times(code: str) -> None:
    assert persistently(Statement(code, CONTENTION_TRIES - 1)) == 42
    hopeless = Statement(code, 10_000)
    with pytest.raises(DatabaseUnavailable):
        persistently(hopeless)
    assert hopeless.calls == CONTENTION_TRIES
    assert persistently(Statement(code, 0)) == 42


@pytest.mark.parametrize("code", ["55P03", "57014", "53100"])
def test_other_errors_are_not_tried_again(code: str) -> None:
    """A lock timeout, a statement timeout, a full disk."""
    statement = Statement(code, 10_000)
    with pytest.raises(DatabaseUnavailable):
        persistently(statement)
    assert statement.calls == 1


class Dying:
    """Loses its connection a number of times, and then returns 42."""

    def __init__(self, deaths: int) -> None:
        self.deaths = deaths

    def __call__(self) -> int:
        with connection.cursor() as cursor:
            if self.deaths:
                self.deaths -= 1
                cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
            cursor.execute("SELECT 42")
            return int(cursor.fetchone()[0])


def test_a_dead_connection_is_replaced_once() -> None:
    connection.ensure_connection()
    assert persistently(Dying(1)) == 42
    with pytest.raises(DatabaseUnavailable):
        persistently(Dying(2))
    assert persistently(Dying(0)) == 42


def test_in_a_transaction_nothing_is_tried_again() -> None:
    """The error has undone the statements before it."""
    statement = Statement("40001", 1)
    with pytest.raises(OperationalError), transaction.atomic():
        persistently(statement)
    assert statement.calls == 1


@pytest.mark.usefixtures("broker", "locks")
@pytest.mark.parametrize("kind", ["scripted.local", "scripted.split"])
@pytest.mark.parametrize(
    "change",
    [
        b"ALTER TABLE operations_operation ALTER COLUMN kind TYPE text",
        b"DISCARD ALL",
        b"SET search_path = public",
    ],
)
def test_statements_are_prepared_anew_on_the_spot(kind: str, change: bytes) -> None:
    """No request, round or attempt fails after a migration, or a reset by a proxy."""

    def once() -> DeliveryOutcome:
        id = accept(kind, publish=False)
        assert [envelope.id for envelope in enqueue_due([kind], 10)] == [id]
        return execute(id, kind, process="test/1.1")

    assert [once() for _ in range(4)] == [DeliveryOutcome.DONE] * 4
    # Without the knowledge of psycopg, as another process does it.
    connection.connection.pgconn.exec_(change)
    assert [once() for _ in range(2)] == [DeliveryOutcome.DONE] * 2


@pytest.mark.usefixtures("broker", "locks")
@pytest.mark.parametrize("kind", ["scripted.local", "scripted.split"])
@pytest.mark.parametrize("code", ["55P03", "40P01", "57014"])
def test_in_a_handler_it_counts_as_a_failed_dependency(kind: str, code: str) -> None:
    """Inside and outside of a transaction it is retried, and does not count as a bug."""
    id = accept(kind, publish=False, script=[f"raise:{code}"])
    assert execute(id, kind, process="test/1.1") is DeliveryOutcome.RETRY
    attempt = Attempt.objects.get(operation_id=id)
    assert (attempt.category, attempt.dependency) == ("dependency", "database")


def test_the_error_of_an_inner_call_is_not_tried_again(database):
    connection.ensure_connection()
    session, error = connection.connection, RowLocked()
    statement = mock.Mock(side_effect=error)
    with pytest.raises(RowLocked) as raised:
        persistently(statement)
    assert (raised.value, statement.call_count, session.closed) == (error, 1, False)
