"""``pg_stat_statements`` keeps no argument of a call.

``tests/host/test_supported_versions.py`` repeats this on PostgreSQL 15, which keeps the values of
each CALL.
"""

from contextlib import nullcontext

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from tests.lab.durable.callers import app, echo, stored

__all__ = ["app", "echo"]

pytestmark = pytest.mark.usefixtures("statement_counts")


@pytest.fixture
def entries_with(postgres):
    def count(text):
        with postgres.connect(connection.settings_dict["NAME"]) as session:
            find = "SELECT FROM pg_stat_statements WHERE strpos(query, %s) > 0"
            return session.execute(find, [text]).rowcount

    return count


@pytest.mark.parametrize("has_query_log", [False, True])
def test_no_entry_has_an_argument(echo, entries_with, has_query_log):
    with CaptureQueriesContext(connection) if has_query_log else nullcontext():
        echo.delay("secret 1")
        with transaction.atomic():
            echo.delay("secret 2")
            echo.delay_on_commit("secret 3")
    assert stored() == ["secret 1", "secret 2", "secret 3"]
    assert entries_with("operations_insert_calls")
    assert not entries_with("secret")


def test_a_procedure_would_show_its_values(entries_with):
    with connection.cursor() as cursor:
        cursor.execute("CREATE PROCEDURE pg_temp.store(argument text) LANGUAGE sql AS ''")
        cursor.execute("CALL pg_temp.store('secret')")
        cursor.execute("DROP PROCEDURE pg_temp.store")
    assert entries_with("secret") == (connection.pg_version < 170000)
