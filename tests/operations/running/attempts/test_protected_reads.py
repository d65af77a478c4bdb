"""The savepoint around a handler's read is invisible to the handler."""

import pytest
from django.db import DataError, connection, transaction
from django.test.utils import CaptureQueriesContext

from operations.running.attempts import cancelled_reads
from operations.store.accepting import plain_calls
from tests.operations.running.attempts.running import sql

pytestmark = pytest.mark.slow


@pytest.fixture
def protected(database, monkeypatch):
    connection.ensure_connection()
    raw = connection.connection
    factory = cancelled_reads._protecting(raw.cursor_factory, lambda: True)
    monkeypatch.setattr(raw, "cursor_factory", factory)


def test_a_read_has_one_result_set_and_is_logged_as_it_was_written(protected):
    with transaction.atomic(), CaptureQueriesContext(connection) as log, connection.cursor() as c:
        c.execute("SELECT current_query(), %s", [7])
        results = [c.fetchall()]
        while c.nextset():
            results.append(c.fetchall())
        assert (c.rowcount, c.statusmessage) == (1, "SELECT 1")
    [[(sent, number)]] = results
    assert (sent.split()[0], number) == ("SAVEPOINT", 7)
    assert [query["sql"] for query in log] == ["SELECT current_query(), 7"]


def test_a_read_that_fails_is_logged_as_it_was_written(protected):
    with CaptureQueriesContext(connection) as log, pytest.raises(DataError), transaction.atomic():
        sql("SELECT 1 / 0")
    assert "SELECT 1 / 0" in [query["sql"] for query in log]


def test_storing_a_call_is_no_read(database):
    assert cancelled_reads._only_reads("SELECT * FROM other_function()")
    assert not cancelled_reads._only_reads(plain_calls._STORE_UNCHECKED)
