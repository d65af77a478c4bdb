"""Pages, commands and ``doctor`` name the session or the shortage that stops work."""

from datetime import timedelta

import psycopg
import pytest
from celery import beat
from django.db import OperationalError
from django.db.models.functions import Now

from operations import operation, testing
from operations.celery.beat import entries
from operations.celery.beat.process import Diary
from operations.management.nouns.one_call import Command
from operations.models import AuditEntry, Node, Operation
from operations.operators.diagnostics.doctor import blocked, servers
from operations.operators.diagnostics.doctor.examination import examine, failure
from operations.operators.diagnostics.figures import blockers
from operations.operators.tasks import terminating
from operations.running.dispatch.presence import Presence
from tests.lab.accepting import accept
from tests.lab.commands import command
from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.staff import chief
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.admin.call_pages import LIST, confirmation

__all__ = ["_own_applications", "chief", "durable_app"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]

TOUCH = "UPDATE operations_operation SET version = version + 1 WHERE id = %s"


@pytest.fixture
def other(database, monkeypatch):
    """Another session, whose transaction counts as long at once."""
    monkeypatch.setattr(blockers, "LONG", 0)
    monkeypatch.setattr(blocked, "GRACE", 0)
    with psycopg.connect(database) as session:
        yield session


@pytest.fixture
def call():
    id = accept("scripted.local", publish=False)
    Operation.objects.update(asleep=True, not_before=Now() - timedelta(minutes=1))
    return id


def problems(check):
    return [each.problem for each in dict(examine([check]))[check]]


@pytest.mark.parametrize("has_savepoint", [False, True])
def test_a_held_call_names_the_session(call, other, chief, has_savepoint):
    def reports():
        page = chief.get(f"/admin/operations/operation/{call}/change/").text
        return [page, command("sekali", "calls", "show", call), *problems("locked calls")]

    session = f"transaction of session {other.info.backend_pid} "
    other.execute("SAVEPOINT inner_block" if has_savepoint else "SELECT")
    other.execute(TOUCH, [call])
    other.execute("RELEASE inner_block" if has_savepoint else "SELECT")
    held = reports()
    assert [session in each for each in held] == [True] * 3
    assert "the dispatcher to queue it" not in held[0]

    other.rollback()
    free = reports()
    assert [session in each for each in free] == [False] * 2
    assert "the dispatcher to queue it" in free[0]


def test_the_admins_cancel_gives_up_with_the_cause(call, other, chief, settings):
    settings.SEKALI_DATABASE_LOCK_TIMEOUT = 0.1
    cancel = confirmation(chief, "cancel", call)
    other.execute(TOUCH, [call])
    page = cancel()
    assert f"held by the transaction of session {other.info.backend_pid} " in page
    assert ("Nothing was changed." in page, Operation.objects.get().state) == (True, "pending")

    other.rollback()
    assert "Applied to 1 call." in cancel()


@pytest.mark.parametrize(
    ("action", "done"), [("signal", "was sent"), ("terminate", "has terminated it")]
)
def test_the_admins_pages_for_one_call_give_up_with_the_cause(
    other, chief, settings, own_kinds, monkeypatch, action, done
):
    @operation("shop.approve", atomic=False)
    def approve(claim) -> None:
        claim.wait_for("manager")

    id = approve.enqueue().id
    testing.drain()
    if action == "terminate":
        Operation.objects.update(state="running", claimed_by="sekali@a/1#2", waiting=None)
        monkeypatch.setattr(terminating, "obstacle", lambda _: "")
        monkeypatch.setattr(terminating, "_revoke", lambda _app, _name, order: {"ok": order})

    def post():
        form = {"name": "manager", "value": "true", "reason": "r"}
        return chief.post(f"{LIST}{id}/{action}/", form, follow=True).text

    settings.SEKALI_DATABASE_LOCK_TIMEOUT = 0.1
    other.execute(f"SET idle_in_transaction_session_timeout = '{PATIENCE}s'")
    other.execute(TOUCH, [id])
    page = post()
    assert f"held by the transaction of session {other.info.backend_pid} " in page
    assert ("Nothing was changed." in page, done in page) == (True, False)
    assert not AuditEntry.objects.exists()

    other.rollback()
    assert done in post()


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("SELECT FROM operations_operation FOR UPDATE", "The call is held by"),
        ("LOCK operations_operation", "The table operations_operation is locked by"),
    ],
)
def test_a_command_gives_up_with_the_cause(call, other, settings, capsys, statement, cause):
    settings.SEKALI_DATABASE_LOCK_TIMEOUT = 0.1
    other.execute(statement)
    with pytest.raises(SystemExit):
        Command("cancel").run_from_argv(
            ["manage.py", "sekali", str(call), "--reason=r", "--skip-checks"]
        )
    said = capsys.readouterr().err
    assert f"{cause} the transaction of session {other.info.backend_pid} " in said
    other.rollback()
    assert Operation.objects.get().state == "pending"


def test_a_locked_table_is_named_once_somebody_waits_for_it(call, other, database):
    other.execute("LOCK auth_group")
    assert problems("table locks") == []
    with psycopg.connect(database, autocommit=True) as task:
        task.pgconn.send_query(b"SELECT FROM auth_group")
        wait_until(lambda: problems("table locks"))
        cause = f"auth_group is locked by the transaction of session {other.info.backend_pid} "
        assert cause in problems("table locks")[0]
        assert cause in command("sekali", "calls", "show", call)
        other.rollback()
        while task.pgconn.get_result():
            pass


def test_a_full_disk_is_named(monkeypatch):
    assert problems("database") == []
    full = "DO $$ BEGIN RAISE 'No space left on device' USING ERRCODE = 'disk_full'; END $$"
    monkeypatch.setattr(servers, "_WRITE_A_FILE", full)
    assert "disk is full" in problems("database")[0]


def test_the_probe_of_the_disk_writes_a_file(postgres):
    with postgres.connect() as session:
        session.execute("SET temp_file_limit = 0")
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded):
            session.execute(servers._WRITE_A_FILE)


def test_exhausted_connections_are_not_blamed_on_the_url():
    full = failure("database", OperationalError("FATAL:  sorry, too many clients already"))
    assert ("max_connections" in full.action, "URL" in full.action) == (True, False)
    assert "URL" in failure("database", OperationalError("Connection refused")).action


@pytest.mark.parametrize(
    ("change", "disputed"),
    [
        ({}, []),
        ({"kwargs": {"limit": 50}}, ["digest"]),
        ({"options": {"expires": 60, "priority": 3, "time_limit": 9, "soft_time_limit": 8}}, []),
        ({"options": {"headers": {"tenant": "acme"}}}, ["digest"]),
    ],
)
def test_two_beats_that_disagree_about_an_entry_are_named(durable_app, change, disputed):
    for name, more in ("old", {}), ("new", change):
        entry = {"task": "shop.mail", "schedule": 60, "kwargs": {"limit": 10}, **more}
        durable_app.conf.beat_schedule = {"digest": entry}
        presence = Presence(Node.Role.BEAT, name)
        presence.renew()
        Diary(beat.Scheduler(durable_app), presence.id).write()
    assert entries.disputed() == disputed
    assert ("entry digest differently" in str(problems("schedules"))) == bool(disputed)
    Node.objects.filter(name="old").update(stopped=True)
    assert entries.disputed() == []
