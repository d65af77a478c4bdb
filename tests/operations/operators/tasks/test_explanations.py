"""What the pages of tasks, queues, dead letters and the audit log explain."""

from datetime import timedelta

import pytest
from celery import chord
from django.db.models.functions import Now

from operations import testing
from operations.admin.audit_text import sentence
from operations.models import AuditEntry, DeadLetter, KindControl, Operation
from tests.lab.commands import command
from tests.lab.durable import declare
from tests.lab.staff import chief, staff
from tests.operations.operators.dead_letters.pages import GROUPS, LETTERS, read

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
ADMIN = "/admin/operations/"


@pytest.fixture
def divide(durable_app, broker):
    durable_app.conf.result_backend = broker.url
    return declare(durable_app, lambda by=1: 1 / by, name="shop.divide")


@pytest.mark.parametrize("place", ["part", "before a part", "chain"])
def test_a_dead_letter_mentions_its_chord(divide, chief, place):
    first = divide.s(0) if place == "part" else divide.s(0) | divide.s()
    (first if place == "chain" else chord([first, divide.s()], divide.si())).delay()
    testing.drain(raise_errors=False)
    page = read(chief, f"{LETTERS}{DeadLetter.objects.get().pk}/change/")
    assert ("body shop.divide waits for the replay of 1 dead call" in page) == (place != "chain")


def test_a_tasks_page_hides_load_shedding_and_keeps_its_values(divide, chief):
    divide.delay()
    page = f"{ADMIN}kindcontrol/shop.divide/change/"
    for text in ("Shed until", "Shed owners", "Blocked"):
        assert text not in read(chief, page)
        assert text in read(chief, f"{ADMIN}kindcontrol/scripted.local/change/")
    KindControl.objects.update(shed_until=Now() + timedelta(days=1), shed_owners=["7"])
    chief.post(page, {"accepting": "on", "rate": "5", "reason": "A test"})
    assert KindControl.objects.get(rate=5, shed_until__isnull=False).shed_owners == ["7"]


def test_a_cause_with_several_letters_says_whose_message_it_shows(divide, chief):
    for is_shared in (False, True):
        divide.delay(0)
        testing.drain(raise_errors=False)
        for page in (GROUPS, f"{GROUPS}{DeadLetter.objects.first().signature}/change/"):
            assert ("Newest: division by zero" in read(chief, page)) is is_shared


@pytest.mark.parametrize("line", ["sekali dead-letters discard --task", "sekali calls bulk-cancel"])
def test_the_audit_log_has_the_limit_of_a_run(divide, line):
    for _ in range(3):
        divide.delay(0)
    if "discard" in line:
        testing.drain(raise_errors=False)
    command(*line.split(), "shop.divide", "--limit=2", "--reason=A test")
    assert sentence(AuditEntry.objects.get(action="run.start")).endswith("; at most 2).")


def test_the_audit_log_reads_as_sentences(divide, chief, staff):
    divide.delay(7)
    id = Operation.objects.get().pk
    sentences = {
        "sekali tasks pause shop.divide": "chief paused shop.divide.",
        "sekali tasks resume shop.divide": "chief resumed shop.divide.",
        "sekali tasks pause --queue celery": "chief paused the queue celery.",
        "sekali tasks limit shop.divide --rate 5": (
            "chief changed shop.divide, setting the rate to 5."
        ),
        "sekali tasks limit shop.divide --rate 2": "setting the rate to 2 instead of 5.",
        "sekali calls bulk-cancel shop.divide --where by=7": (
            "to cancel calls (tasks: shop.divide; "
        ),
        f"sekali calls run-again {id}": f"chief ran call {id} again, as call ",
        "sekali tasks refuse shop.divide": "chief made shop.divide refuse calls.",
    }
    for line, text in sentences.items():
        command(*line.split(), "--by=chief", "--reason=A test")
        assert text in read(chief, f"{ADMIN}auditentry/")
    staff("view_operation").post(f"{ADMIN}operation/", {"action": "cancel"})
    assert sentence(AuditEntry.objects.latest("pk")).endswith("was not allowed to cancel calls.")


def test_the_page_of_an_audit_entry_has_its_sentence_and_its_values(divide, chief):
    divide.delay(7)
    command("sekali", "tasks", "limit", "shop.divide", "--rate=5", "--by=chief", "--reason=A test")
    text = read(chief, f"{ADMIN}auditentry/{AuditEntry.objects.get().pk}/change/")
    assert "chief changed shop.divide, setting the rate to 5." in text
    assert "rate: 5" in text.partition("After:")[2]


def test_a_projects_own_audit_entries_stay_text(chief):
    for action, after in (("order.ship", [1]), ("order.change", {"items": [[1, 2], 3]})):
        AuditEntry.objects.create(author_name="ada", action=action, subject="<b>{0}", after=after)
    assert "ada recorded order.ship for &lt;b&gt;{0}." in read(chief, f"{ADMIN}auditentry/")
