"""Statements give up on a database that hangs, and not on one that is at work."""

import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, connection, transaction

from operations.store.database import DatabaseUnavailable, deadline, execute, persistently
from operations.store.database.forks import separate_connection
from tests.lab.connecting import connected_with, login
from tests.lab.proxy import Proxy

__all__ = ["login"]

pytestmark = pytest.mark.slow


@pytest.fixture
def proxy(database, monkeypatch):
    with Proxy(database) as proxy, connected_with(HOST="127.0.0.1", PORT=proxy.port) as own:
        own.ensure_connection()
        monkeypatch.setattr(deadline, "TO_RESPOND", 30)
        yield proxy


def test_a_statement_is_given_up_without_a_second_try(proxy):
    proxy.drop_request(b"4711")
    with pytest.raises(DatabaseUnavailable, match="not responded"), deadline.within(0.1):
        persistently(lambda: execute("SELECT 4711", {}))
    assert execute("SELECT 4711", {}) == 1


def test_a_commit_is_given_up(proxy):
    proxy.drop_request(b"COMMIT")
    with pytest.raises(OperationalError) as raised, deadline.within(0.2), transaction.atomic():
        Group.objects.count()
    assert deadline.has_expired(raised.value)


def test_without_a_block_only_sekalis_statements_have_a_deadline(proxy, monkeypatch):
    with separate_connection():
        connection.ensure_connection()
        monkeypatch.setattr(deadline, "USUAL", 0.05)
        proxy.drop_request(b"auth_group")
        with pytest.raises(OperationalError, match="not responded"):
            Group.objects.count()
    proxy.delay(0.3)
    assert not Group.objects.filter(name="").exists()
    proxy.heal()
    proxy.drop_request(b"4711")
    with pytest.raises(OperationalError, match="not responded"):
        execute("SELECT 4711", {})


@pytest.mark.new_database
def test_a_statement_that_the_server_works_on_is_waited_for(proxy):
    with deadline.unless_busy(2):
        assert execute("SELECT pg_sleep(3)", {}) == 1
        with pytest.raises(OperationalError), deadline.within(0.2):
            execute("SELECT pg_sleep(20)", {})


def test_it_is_also_waited_for_behind_a_pooler(pooler):
    with connected_with(HOST="127.0.0.1", PORT=pooler(2).port, OPTIONS={}), deadline.unless_busy(2):
        assert execute("SELECT pg_sleep(3)", {}) == 1


def test_it_is_also_waited_for_if_the_login_has_set_another_role(login, monkeypatch):
    monkeypatch.setattr(deadline, "TO_RESPOND", 30)
    with connected_with(**login):
        connection.ensure_connection()
        with deadline.unless_busy(0.3):
            assert execute("SELECT pg_sleep(0.8)", {}) == 1
            without_guard = deadline._IS_BUSY.replace("ROLE NONE", "jit = off")
            monkeypatch.setattr(deadline, "_IS_BUSY", without_guard)
            with pytest.raises(OperationalError, match="not responded"):
                execute("SELECT pg_sleep(20)", {})


def test_a_server_that_hides_its_sessions_is_waited_for(database, monkeypatch):
    monkeypatch.setattr(deadline, "TO_RESPOND", 30)
    monkeypatch.setattr(deadline, "_IS_BUSY", "SELECT FROM a_view_that_is_refused")
    with deadline.unless_busy(0.1):
        assert execute("SELECT pg_sleep(0.5)", {}) == 1
