"""``drain(crash="writes")``, inside a test's transaction and with real commits."""

import pytest
from django.contrib.auth.models import Group
from django.db import connection, transaction

from operations import current_claim, operation, testing
from operations.models import Operation
from tests.lab.durable import declare

pytestmark = pytest.mark.slow


@pytest.fixture(params=["db", "database"], autouse=True)
def _either_database(request):
    request.getfixturevalue(request.param)


@pytest.fixture(params=["task", "operation"])
def start(request, durable_app):
    def start(function, **options):
        if request.param == "task":
            declare(durable_app, function, name="t.job", sekali=options).delay()
        else:
            operation("t.job", atomic=options.get("atomic", False))(function).enqueue()

    return start


def unsent():
    return Group.objects.filter(name="unsent")


def mail_then_flag(mail):
    if unsent():
        mail()
        unsent().update(name="sent")


def flag_then_mail(mail):
    if unsent().update(name="sent"):
        mail()


def mail_then_delete(mail):
    if unsent():
        mail()
        unsent().delete()


def mail_then_sql(mail):
    if unsent():
        mail()
        connection.cursor().execute("/* a */ -- b\n delete from auth_group where name = 'unsent'")


def flag_in_finally(mail):
    if unsent():
        try:
            mail()
            unsent().update(name="unsent")
        finally:
            unsent().update(name="sent")


def in_one_transaction(mail):
    with transaction.atomic():
        flag_then_mail(mail)


@pytest.mark.in_ci("db-task-*", "*-mail_then_flag-*")
@pytest.mark.parametrize(
    ("job", "expected"),
    [
        pytest.param(mail_then_flag, "repeated", marks=pytest.mark.quick),
        (flag_then_mail, "lost"),
        (mail_then_delete, "repeated"),
        (mail_then_sql, "repeated"),
        (flag_in_finally, "repeated"),
        (in_one_transaction, "repeated"),
    ],
)
@pytest.mark.parametrize("crash", [True, "writes"])
def test_no_flag_makes_a_mail_happen_once(start, job, expected, crash):
    mails = []
    Group.objects.create(name="unsent")
    start(lambda: job(lambda: mails.append(1)))
    testing.drain(crash=crash)
    seen = {0: "lost", 1: "once"}.get(len(mails), "repeated")
    assert (seen, Operation.objects.get().state) == ("once" if crash is True else expected, "done")


def test_a_safe_loop_passes_in_few_attempts(start):
    runs, chunks = [], Group.objects.filter(name__startswith="chunk")

    def rebuild():
        runs.append(1)
        chunks.delete()
        for number in range(30):
            Group.objects.create(name=f"chunk {number}")

    start(rebuild)
    testing.drain(crash="writes", raise_errors=True)
    assert chunks.count() == 30
    assert 2 < len(runs) < 15


@pytest.mark.parametrize("option", ["atomic", "steps"])
def test_protected_writes_happen_once(start, option):
    def create():
        Group.objects.create(name="unsent")

    def in_step():
        current_claim().step("create", create)

    start(create if option == "atomic" else in_step, **{option: True})
    testing.drain(crash="writes", raise_errors=True)
    assert (unsent().count(), Operation.objects.get().state) == (1, "done")


def test_a_crash_in_a_callback_leaves_no_call_waiting(start):
    child = operation("t.child")(lambda: None)

    def parent():
        child.enqueue()
        transaction.on_commit(lambda: Group.objects.create(name="unsent"))

    start(parent, atomic=True)
    testing.drain(crash="writes")
    assert [call.state for call in Operation.objects.all()] == ["done", "done"]
    assert not unsent()


@pytest.mark.usefixtures("durable_app")
def test_a_misspelt_mode_is_reported():
    with pytest.warns(RuntimeWarning, match="'write' counts as True"):
        testing.drain(crash="write")
