"""What a handler logs is kept with its operation."""

import io
import logging

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.test import Client

from operations import BadPayload, operation
from operations.attempts import stored_log
from operations.housekeeping import personal_data
from operations.models import Operation
from operations.models.attempt_log import AttemptLog
from tests.lab.accepting import accept, owner
from tests.lab.waiting import wait_until
from tests.operations.attempts.running import attempt, sql, write, written

pytestmark = pytest.mark.usefixtures("own_kinds")

log = logging.getLogger("shop.emails")


@pytest.fixture
def listen(database, broker, monkeypatch):
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    for logger in loggers:
        if isinstance(logger, logging.Logger):
            monkeypatch.setattr(logger, "handlers", list(logger.handlers))
    return stored_log.listen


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
    assert "&lt;b&gt;\\u0000 order=7" in page("view_attemptlog")
    for flags in ([], ["--json"]):
        call_command("operation", str(failed.pk), *flags, stdout=(out := io.StringIO()))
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
