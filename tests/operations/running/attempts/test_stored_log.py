"""What a handler logs is kept with its operation."""

import io
import logging
import math
import os
import signal
from contextlib import closing

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.db import transaction
from django.test import Client

from operations import BadPayload, operation
from operations.models import Heartbeat, Operation
from operations.models.attempt_log import AttemptLog
from operations.operators.diagnostics.figures.history import stored_logs
from operations.operators.erasure import personal_data
from operations.running.attempts import heartbeat, stored_log
from operations.store.database.dedicated import new_connection
from tests.lab.accepting import accept, owner
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.threaded.helpers import start
from tests.operations.running.attempts.running import (
    attempt,
    elsewhere,
    failures,
    listen,
    sql,
    write,
    written,
)

__all__ = ["listen"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

log = logging.getLogger("shop.emails")


@pytest.fixture
def failed(listen):
    @operation("t.mail", personal=["to"])
    def mail(claim, to: str) -> None:
        write(claim)
        log.warning("to %s, password=hunter22\n<b>\0", to, extra={"order": 7, "token": "abc"})
        raise BadPayload("no such address")

    listen()
    return attempt(mail.using(owner=owner()).enqueue("jane@example.com"))


def test_it_survives_the_rollback_and_hides_secrets(failed):
    assert (failed.state, written()) == ("dead", [])
    assert failed.logs.get().text[13:] == (
        "WARNING shop.emails: to [hidden], password=[hidden]\n"
        "    <b>\\u0000 order=7 token=[hidden]\n"
    )


def test_the_page_needs_a_permission_and_the_command_shows_it(failed):
    user, client = User.objects.create_user("viewer", is_staff=True), Client()
    client.force_login(user)

    def page(permission):
        user.user_permissions.add(Permission.objects.get(codename=permission))
        return client.get(f"/admin/operations/operation/{failed.pk}/change/").content.decode()

    assert "shop.emails" not in page("view_operation")
    assert "view_attemptlog" in page("view_operation")
    assert "&lt;b&gt;\\u0000 order=7" in page("view_attemptlog")
    for flags in ([], ["--json"]):
        call_command(
            "sekali", "calls", "show", str(failed.pk), *flags, stdout=(out := io.StringIO())
        )
        assert "WARNING shop.emails" in out.getvalue()


def test_a_record_is_stored_once_however_often_the_process_begins_to_listen(listen):
    @operation("t.once")
    def once() -> None:
        log.warning("something")

    listen()
    listen()
    assert attempt(once.enqueue()).logs.get().text.count("something") == 1


def test_it_is_erased_with_the_user(failed):
    personal_data.erase(owner())
    assert not AttemptLog.objects.exists()


def test_it_is_deleted_with_the_operation(failed):
    for table in ("attempt", "deadletter", "operation"):
        sql(f"DELETE FROM operations_{table}")
    assert not AttemptLog.objects.exists()


def test_the_beginning_and_the_end_are_kept_also_of_a_logger_that_does_not_propagate(
    listen, monkeypatch
):
    @operation("t.chatty")
    def chatty() -> None:
        log.warning("x" * 100_000)
        for number in range(2_000):
            log.warning("row %d", number)

    monkeypatch.setattr(log, "propagate", False)
    monkeypatch.setattr(log, "handlers", [])
    listen()
    text = attempt(chatty.enqueue()).logs.get().text
    assert len(text) < 2 * stored_log.HALF + 100
    assert [part in text for part in ("x…\n", "row 0\n", "row 900\n", "left out")] == [1, 1, 0, 1]
    assert text.endswith("row 1999\n")


@pytest.mark.parametrize(("is_on", "lines"), [(True, 0), (False, 1)])
def test_nothing_is_stored_without_a_record_or_with_the_setting_off(listen, settings, is_on, lines):
    @operation("t.quiet")
    def quiet() -> None:
        for _ in range(lines):
            log.warning("something")

    settings.SEKALI_STORE_LOGS = is_on
    listen()
    assert attempt(quiet.enqueue()).state == "done"
    assert not AttemptLog.objects.exists()


def test_a_worker_stores_it(stack):
    stack.start(apis=0, dispatchers=0, sandbox=False)
    id = accept(script=["log:hello"])
    wait_until(AttemptLog.objects.exists)
    assert (
        "INFO tests.lab.scripted.operations: hello" in Operation.objects.get(pk=id).logs.get().text
    )


@pytest.fixture
def every_attempt_is_long(listen, monkeypatch):
    monkeypatch.setattr(heartbeat, "LONG_ATTEMPT", 0)
    listen()


def stored(text):
    """Wait until another session sees a log with this text."""
    return wait_until(lambda: elsewhere(AttemptLog.objects.filter(text__contains=text).first)).text


def test_the_log_so_far_is_visible_during_the_transaction_and_stays_one_log(
    every_attempt_is_long, monkeypatch
):
    @operation("t.long", personal=["to"])
    def long(claim, to: str) -> str:
        sql("SELECT 1 FROM operations_operation FOR NO KEY UPDATE")
        log.warning("first to %s, password=hunter22", to)
        stored("first")
        log.warning("second")
        so_far = stored("second")
        monkeypatch.setattr(heartbeat.Heartbeat, "is_log_due", False)
        log.warning("third")
        return so_far

    ended = attempt(long.enqueue("jane@example.com"))
    assert "first to [hidden], password=[hidden]" in ended.result
    assert ended.logs.get().text.startswith(ended.result)
    assert ended.logs.get().text.endswith("third\n")


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_the_log_so_far_does_not_fail_a_strict_transaction(every_attempt_is_long, level):
    @operation("t.strict", atomic=False)
    def strict(claim) -> None:
        with transaction.atomic():
            sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
            write(claim)
            log.warning("written")
            stored("written")
            sql("UPDATE operations_operation SET version = version + 1")

    assert (attempt(strict.enqueue()).state, failures()) == ("done", [])


@pytest.mark.parametrize("losses", [0, 1])
def test_a_short_attempt_stores_its_log_so_far_only_after_a_loss(listen, monkeypatch, losses):
    @operation("t.short")
    def short(claim) -> int:
        log.warning("something")
        for beat in (1, 2):
            claim.progress(beat)
            wait_until(Operation.objects.filter(progress__done=beat).exists)
        return bool(stored("something") if losses else AttemptLog.objects.exists())

    monkeypatch.setattr(heartbeat, "LONG_ATTEMPT", math.inf)
    listen()
    handle = short.enqueue()
    Operation.objects.update(losses=losses)
    assert attempt(handle).result == losses


def test_a_locked_table_of_logs_stops_no_renewal(every_attempt_is_long, settings):
    @operation("t.locked", atomic=False)
    def locked() -> None:
        with closing(new_connection()) as other, other.cursor() as cursor:
            cursor.execute("BEGIN; LOCK operations_attemptlog")
            log.warning("something")
            for _ in range(2):
                Heartbeat.objects.all().delete()
                wait_until(Heartbeat.objects.exists)
        stored("something")

    settings.SEKALI_CLAIM_TTL = 2
    assert (attempt(locked.enqueue()).state, failures()) == ("done", [])


def test_a_late_heartbeat_neither_replaces_the_log_nor_undoes_its_erasure(listen):
    claimed, late = [], stored_log.StoredLog()

    @operation("t.late")
    def ends(claim) -> None:
        claimed.append(claim.row)
        log.warning("whole")

    listen()
    ended = attempt(ends.using(owner=owner()).enqueue())
    late.add("part")
    late.store_so_far(*claimed)
    assert "whole" in ended.logs.get().text
    personal_data.erase(owner())
    late.store_so_far(*claimed)
    assert not AttemptLog.objects.exists()


def test_a_run_with_two_rows_shows_the_later_row(failed):
    failed.logs.create(attempt=1, started_at=failed.started_at, text="whole")
    assert [each.text for each in stored_logs(failed)] == ["whole"]


@pytest.mark.release
def test_a_killed_attempt_keeps_its_log_and_names_its_signal(stack):
    start(stack)
    id = accept(script=["hang:hello", "ok"])
    stored("hello")
    call = Operation.objects.get(pk=id)
    child = int(call.claimed_by.partition("/")[2].partition(".")[0])
    os.kill(child, signal.SIGKILL)
    lost = wait_until(call.history.filter(outcome="lost").first)
    assert f"Child process {child} was killed by signal 9 (SIGKILL)." in lost.message
    assert "hello" in call.logs.get(attempt=1).text


@pytest.mark.parametrize(
    ("ending", "was_killed"),
    [
        ({"outcome": "lost"}, True),
        ({"error_type": "billiard.exceptions.TimeLimitExceeded"}, True),
        ({"error_type": "billiard.exceptions.SoftTimeLimitExceeded"}, False),
    ],
)
def test_only_the_log_of_a_killed_attempt_may_lack_its_last_lines(failed, ending, was_killed):
    failed.history.update(**ending)
    client, out = Client(), io.StringIO()
    client.force_login(User.objects.create_superuser("root"))
    call_command("sekali", "calls", "show", str(failed.pk), stdout=out)
    page = client.get(f"/admin/operations/operation/{failed.pk}/change/")
    assert ["may be missing" in text for text in (page.text, out.getvalue())] == [was_killed] * 2


def test_a_line_omits_its_own_task_and_private_fields(listen):
    @operation("t.plan")
    def plan() -> None:
        log.warning("own", extra={"task_id": "1", "task_name": "t.plan", "_logger": "x"})
        log.warning("other", extra={"task_id": 7, "task_name": "Paint"})

    listen()
    lines = attempt(plan.enqueue()).logs.get().text.splitlines()
    assert [line.partition(": ")[2] for line in lines] == ["own", "other task_id=7 task_name=Paint"]
