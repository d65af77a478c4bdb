"""A healthy project, failures in it, and the rounds that notify its operators."""

import threading
from datetime import timedelta

import pytest
from django.db.models import F
from django.db.models.functions import Now

from operations.models import Operation
from operations.models.node import Notice
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.notifications import rounds
from tests.lab.nodes import add_node
from tests.lab.waiting import PATIENCE
from tests.operations.operators.dead_letters.dead import die, failure


@pytest.fixture(autouse=True)
def _healthy_project(settings, mail_task, monkeypatch):
    monkeypatch.setattr(rounds, "sleep", let_time_pass)
    settings.SEKALI_NOTIFY = ["ops@example.com"]
    settings.CSRF_TRUSTED_ORIGINS = ["https://*.example.com", "https://shop.example.com"]
    add_node(seen_at=Now() + timedelta(hours=1))
    mail_task.delay()


def let_time_pass(seconds):
    passed = timedelta(seconds=seconds)
    Notice.objects.update(began_at=F("began_at") - passed, ended_at=F("ended_at") - passed)


def notify():
    return rounds.notify_now(dict(examine(rounds.PATIENCE)))


def join(prefix):
    for thread in threading.enumerate():
        if thread.name.startswith(prefix):
            thread.join(PATIENCE)


def dispatchers_round():
    rounds.start()
    join("sekali-doctor")
    join("sekali-receiver")


def fail(task, cause):
    task.delay("4111-1111")
    call = Operation.objects.latest("seq")
    return die(call.pk, call.kind, failure(f"{cause:0<64}", "No card 4111-1111"))


def subjects(outbox):
    return [mail.subject.removeprefix("Sekali: ") for mail in outbox]
