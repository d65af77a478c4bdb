"""The manual's recipe for going back to plain Celery."""

import json
import re
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import AuditEntry, Operation
from tests.docs.pages import read
from tests.incidents.drills.site import wait_for_calls

pytestmark = [pytest.mark.release, pytest.mark.new_database]

_RECIPE = read("deploy").partition("## Going back to plain Celery")[2]
HAND_BACK = re.search(r"`(manage.py sekali calls hand-back .*?)`", _RECIPE)[1]
DURABLE = "make_durable(app, keep_arguments=timedelta(days=7))"
WINDING_DOWN = "make_durable(app, only=[])"


def queued(broker):
    with broker.client() as client:
        return [json.loads(text)["headers"] for text in client.lrange("celery", 0, -1)]


@pytest.mark.parametrize("last_line", ["", WINDING_DOWN], ids=["removed", "still there"])
def test_plain_celery_runs_each_call_once(site, broker, last_line):
    worker = site.worker()
    ids = site.do("""
from celery import chord
from decimal import Decimal
print(poll.delay(1))
print(mail.apply_async([Decimal("1.50")], countdown=3600, link_error=mail.si("failure")))
print((mail.s(2).set(countdown=3600) | mail.s()).delay())
print(chord([mail.s(3), mail.s(4).set(countdown=3600)], mail.s()).delay())
""").split()
    wait_for_calls(1, state="done")
    wait_for_calls(1, state="pending", attempts=1)
    assert worker.terminate() == 0
    waiting = Operation.objects.filter(state="pending")
    waiting.update(not_before=Now() + timedelta(seconds=20))
    due = {call.task_id: call.not_before.isoformat() for call in waiting}

    site.replace("mysite/celery.py", DURABLE, WINDING_DOWN)
    assert site.type(HAND_BACK) == "Calls handed back: 4.\n"
    assert site.type(HAND_BACK) == "Calls handed back: 0.\n"
    assert site.type("manage.py sekali calls list") == "Waiting calls: 0.\n"
    assert {headers["id"]: headers["eta"] for headers in queued(broker)} == due
    assert AuditEntry.objects.filter(action="operation.hand_back").count() == 4

    site.replace("mysite/celery.py", WINDING_DOWN, last_line)
    site.worker()
    results = site.do(f"for id in {ids}: print(repr(mail.AsyncResult(id).get(timeout=120)))")
    assert results.splitlines() == ["None", "Decimal('1.50')", "2", "[3, 4]"]
    expected = ["mail 1.50", "mail 2", "mail 2", "mail 3", "mail 4", "mail [3, 4]"]
    assert sorted(site.effects()) == [*expected, "poll 2 after 1 retry"]


def test_it_leaves_and_names_what_plain_celery_would_get_wrong(site, broker):
    site.project.append("shop/tenants.py", "class Tenant:\n    def capture(self): return 'blue'")
    site.do("mail.apply_async([1], countdown=3600); onboard.delay()")
    site.project.append("mysite/settings.py", "SEKALI_MIDDLEWARE = ['shop.tenants.Tenant']")
    site.do("mail.apply_async([2], countdown=3600)")
    worker = site.worker()
    wait_for_calls(1, state="pending", attempts=1)
    assert worker.terminate() == 0
    assert "still durable. First deploy make_durable(app, only=[]): 3." in site.type(HAND_BACK)

    site.replace("mysite/celery.py", DURABLE, WINDING_DOWN)
    assert site.type("manage.py sekali calls hand-back '*'").splitlines() == [
        "Calls to hand back: 1.",
        "Left, because they would lose their context from SEKALI_MIDDLEWARE: 1.",
        "Left, because they have begun their steps, or a job waits for them: 1.",
        "Nothing was changed. To go ahead, add a --reason for the audit log.",
    ]
    assert queued(broker) == []
    assert json.loads(site.type(f"{HAND_BACK} --json"))["handed_back"] == 1
    assert [headers["argsrepr"] for headers in queued(broker)] == ["[1]"]


def test_a_call_stays_stored_while_the_broker_is_down(site, broker):
    site.do("mail.apply_async([1], countdown=3600)")
    site.replace("mysite/celery.py", DURABLE, WINDING_DOWN)
    broker.kill()
    failed = site.attempt(HAND_BACK)
    assert failed.returncode == 1
    assert "is still stored: The broker does not respond." in failed.stderr
    assert Operation.objects.get().state == "pending"
    assert not AuditEntry.objects.exists()
