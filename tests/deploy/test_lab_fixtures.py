"""What the other tests rely on: a clean database, closed proxies, and waits that explain."""

import socket
import threading

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection

from operations import operation
from operations.definitions import registry
from operations.models import Operation
from tests.lab import waiting
from tests.lab.accepting import accept
from tests.lab.own_kinds import KindsBefore
from tests.lab.proxy import Proxy

pytestmark = pytest.mark.slow


def one(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


@pytest.mark.parametrize(
    ("change", "question"),
    [
        ("SELECT nextval('operations_epoch')", "SELECT is_called FROM operations_epoch"),
        ("CREATE TABLE extra ()", "SELECT to_regclass('extra')"),
        ("DROP INDEX auth_group_name_a6ea08ec_like", "SELECT count(*) FROM pg_index"),
        ("DELETE FROM auth_group_permissions", "SELECT count(*) FROM auth_group_permissions"),
        ("ANALYZE auth_user", "SELECT reltuples FROM pg_class WHERE relname = 'auth_user'"),
        ("SET work_mem = '1GB'", "SHOW work_mem"),
        ("SELECT pg_advisory_lock(7)", "SELECT pg_advisory_unlock(7)"),
        (
            "ALTER DATABASE sekali_tests_one SET jit = off",
            "SELECT count(*) FROM pg_db_role_setting",
        ),
    ],
)
def test_nothing_reaches_the_next_test(database, reused_database, request, change, question):
    before = one(question)
    one(change)
    reused_database.prepare(request.path)
    assert one(question) == before


def test_a_few_rows_cost_neither_a_copy_nor_a_connection(database, reused_database, request):
    accept("scripted.local", publish=False)
    backend = one("SELECT pg_backend_pid()")
    reused_database.prepare(request.path)
    assert (Operation.objects.count(), User.objects.count()) == (0, 0)
    assert Group.objects.exists()
    assert one("SELECT pg_backend_pid()") == backend


def test_a_kind_that_stays_behind_fails_its_test_and_is_removed():
    before = KindsBefore()
    operation("t.left")(lambda: None)
    with pytest.raises(pytest.fail.Exception, match=r"own_kinds.*t\.left"):
        before.restore()
    assert registry.find("t.left") is None


def test_a_closed_proxy_leaves_no_port_and_no_thread(cache_server):
    before = set(threading.enumerate())
    with Proxy(cache_server.url) as proxy:
        client = socket.create_connection(("127.0.0.1", proxy.port))
        client.sendall(b"PING\r\n")
        assert client.recv(100)
    client.close()
    assert set(threading.enumerate()) <= before
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", proxy.port))


def test_a_failed_wait_says_what_it_last_saw(database, monkeypatch):
    id = accept("scripted.local", publish=False)
    monkeypatch.setattr(waiting, "PATIENCE", 0)
    with pytest.raises(AssertionError, match=rf"(?s)returned .*'state': 'pending'.*{id}"):
        waiting.wait_until(lambda: Operation.objects.get(pk=id).state == "done")
