"""``invalidate()`` after the connection to PostgreSQL is lost."""

import pytest
from django.db import OperationalError, connection, transaction

from tests.locks.cache.cached_function import declare

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("source", "wire", "own_entries")]


@pytest.fixture
def token():
    """A function that needs no database, and whose cached value is "old"."""
    values = iter(["old", "new"])
    function = declare(lambda: next(values))
    function()
    yield function
    connection.close()


@pytest.mark.parametrize("reconnects", [True, False])
def test_a_confirmed_deletion_needs_no_record(token, reconnects, lab, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict, "PORT", lab.port())
        (connection if reconnects else connection.connection).close()
        token.invalidate()
        assert token() == "new"


def test_the_error_is_raised_if_redis_is_down_too(token, wire):
    connection.connection.close()
    wire.black_hole()
    with pytest.raises(OperationalError):
        token.invalidate()


def test_the_error_is_raised_in_a_transaction(token):
    with pytest.raises(OperationalError), transaction.atomic():
        connection.connection.close()
        token.invalidate()
        pytest.fail("the transaction went on")
    assert token() == "new"
