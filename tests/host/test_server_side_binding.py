"""A project whose own queries send their parameters apart from the statement."""

import pytest
from django.db import ProgrammingError, connection

from operations.running.dispatch import dispatcher
from operations.store.housekeeping import ledger_totals
from operations.store.housekeeping.prune import prune

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _binding(database, monkeypatch):
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "server_side_binding", True)
    connection.close()
    yield
    connection.close()


def test_pruning_works():
    assert prune()["operations"] == 0


def test_djangos_cursor_would_fail_and_that_is_no_outage(monkeypatch, caplog):
    monkeypatch.setattr(ledger_totals, "sql_cursor", connection.cursor)
    with dispatcher._errors_logged():
        prune()
    (record,) = caplog.records
    assert (record.msg, record.exc_info[0]) == ("dispatcher_step_failed", ProgrammingError)
