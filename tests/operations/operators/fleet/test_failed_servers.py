"""Reports name a failed server first, and leave out what only follows from its failure."""

from contextlib import contextmanager
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib import admin
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now

from operations import Dependency
from operations.celery.tasks import declaration
from operations.models import Attempt, Operation
from operations.operators.diagnostics.doctor import examine
from tests.lab.nodes import add_node
from tests.lab.staff import chief
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.fleet.notifying import fail

__all__ = ["chief"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("locks", "cache_server")]
OVERVIEW = "/admin/operations/overview/"


@pytest.fixture
def letter(mail_task):
    """A dead letter from before the outage, beside a silent worker and a call that waits."""
    letter = fail(mail_task, 1)
    Attempt.objects.update(finished_at=Now() - timedelta(hours=1))
    add_node(silent_for=600)
    mail_task.delay()
    Operation.objects.update(not_before=Now() - timedelta(hours=1))
    return letter


@contextmanager
def read_only():
    with connection.cursor() as cursor:
        cursor.execute("SET default_transaction_read_only = on")
    try:
        yield
    finally:
        connection.close()


def problems():
    with pytest.raises(SystemExit):
        call_command("doctor", stdout=(output := StringIO()))
    lines = output.getvalue().splitlines()
    return dict(line[9:].split(": ", 1) for line in lines if line.startswith("PROBLEM"))


@pytest.mark.quick
def test_doctor_names_a_read_only_database_instead_of_the_workers(letter):
    assert list(problems()) == ["workers", "causes"]
    with read_only():
        found = problems()
    assert list(found) == ["database", "causes"]
    assert "read-only" in found["database"]


def test_doctor_names_a_stopped_broker_instead_of_the_workers(letter, broker):
    broker.kill()
    assert list(problems()) == ["broker", "causes"]


@pytest.mark.in_ci("True")
@pytest.mark.parametrize("is_atomic", [False, True])
def test_pages_open_while_the_database_is_read_only(letter, chief, monkeypatch, is_atomic):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", is_atomic)
    own = [each._meta for each in admin.site._registry if each._meta.app_label == "operations"]
    pages = [each.model_name for each in own]
    pages += [f"deadletter/{letter.pk}/change", f"operation/{letter.operation_id}/change"]
    with read_only():
        for page in (*pages, f"kindcontrol/{letter.kind}/change"):
            assert chief.get(f"/admin/operations/{page}/", follow=True).status_code == 200
        overview = chief.get(OVERVIEW)
    assert "read-only" in overview.context["findings"][0][0].problem
    for words in ("No Celery worker", "no worker", "Add workers", "Skipped"):
        assert words not in overview.text
    assert "No Celery worker" in read(chief, OVERVIEW)


def test_no_page_asks_for_workers_while_the_database_is_read_only(letter, chief):
    call = Operation.objects.get(state="pending")
    advice = {
        "worker": "Start one",
        "queue": "Start one",
        f"operation/{call.pk}/change": "no-worker.md",
    }
    for page, words in advice.items():
        with read_only():
            during = chief.get(f"/admin/operations/{page}/").text
        after = chief.get(f"/admin/operations/{page}/").text
        assert ("is read-only" in during, words in during) == (True, False)
        assert ("is read-only" in after, words in after) == (False, True)


def test_a_listed_service_that_is_not_imported_gets_advice(mail_task, chief):
    @mail_task.app.task(shared=False, sekali={"dependencies": ["crm"]})
    def push(): ...

    def unexamined():
        found = dict(examine(["dependencies"]))["dependencies"]
        return [each for each in found if "crm was not examined" in each.problem]

    declaration.kind_of(push)
    assert [each.advice for each in unexamined()] == [True]
    assert "not examined" not in read(chief, OVERVIEW)
    Dependency("crm", connect_timeout=1, total_timeout=2)
    assert not unexamined()
