"""How long ``make_durable()`` keeps calls, their arguments and their dead letters."""

import time
from datetime import timedelta
from unittest import mock

import pytest
from celery import Celery
from django.db.models import F

from operations import testing
from operations.celery import make_durable
from operations.formats.stored_call import StoredCall
from operations.models import Attempt, AuditEntry, DeadLetter, IdempotencyRecord, Operation
from operations.store.ended import aged_letters
from operations.store.housekeeping.prune import prune
from tests.lab.durable import declare
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)


@pytest.fixture
def app(durable_app, database):
    return durable_app


def prune_after(days):
    Operation.objects.update(finished_at=F("finished_at") - days * DAY)
    DeadLetter.objects.update(created_at=F("created_at") - days * DAY)
    prune()


def with_arguments():
    return {row.kind for row in Operation.objects.all() if not StoredCall(row.payload).is_erased}


@pytest.mark.quick
def test_arguments_are_kept_for_their_time(app):
    def poll(self, _customer):
        if not self.request.retries:
            self.retry(countdown=0)

    make_durable(app, keep_arguments=7 * DAY)
    own = {"usual": {}, "always": {"keep_arguments": True}, "never": {"keep_arguments": False}}
    for name, options in own.items():
        declare(app, poll, name=name, bind=True, sekali=options).delay("customer 4711")
    testing.drain()
    prune_after(6)
    assert with_arguments() == {"celery:usual", "celery:always"}
    prune_after(2)
    assert with_arguments() == {"celery:always"}
    noted = {each.kind for each in Attempt.objects.all() if "customer 4711" in str(each.details)}
    assert noted == {"celery:always"}


@pytest.mark.quick
def test_old_dead_letters_are_discarded_with_one_audit_entry(app, monkeypatch):
    monkeypatch.setattr(aged_letters, "BATCH", 2)
    make_durable(app, dead_letter_retention=60 * DAY)
    declare(app, lambda: 1 / 0, name="kept", sekali={"dead_letter_retention": None}).delay()
    usual = declare(app, lambda: 1 / 0, name="usual")
    for _ in range(3):
        usual.delay()
    testing.drain(raise_errors=False)
    prune_after(59)
    assert not DeadLetter.objects.exclude(state="open").exists()
    prune_after(2)
    assert set(DeadLetter.objects.values_list("kind", "state", "operation__state")) == {
        ("celery:kept", "open", "dead"),
        ("celery:usual", "discarded", "cancelled"),
    }
    assert AuditEntry.objects.get().after == {"celery:usual": 3}


@pytest.mark.parametrize("own", [{}, {"retention": DAY / 2}])
def test_a_call_lasts_as_long_as_its_key(app, own):
    make_durable(app, retention=DAY)
    task = declare(app, lambda *_: None, name="usual", sekali=own)
    first = task.apply_async(key="order-7")
    (task.s() | task.s()).delay()
    testing.drain()
    assert IdempotencyRecord.objects.count() == 2  # Sekali gives the link a key too

    def prune_keys_after(days):
        IdempotencyRecord.objects.update(expires_at=F("expires_at") - days * DAY)
        with mock.patch("time.time", return_value=time.time() + 9 * DAY.total_seconds()):
            prune_after(days)

    prune_keys_after(2.9)
    assert Operation.objects.count() == 1
    assert task.apply_async(key="order-7") == first
    prune_keys_after(1)
    assert not Operation.objects.exists()


@pytest.mark.parametrize("name", ["keep_arguments", "retention", "dead_letter_retention"])
@pytest.mark.parametrize(("value", "error"), [(7, TypeError), (-DAY, ValueError)])
def test_a_wrong_time_is_refused(name, value, error):
    with pytest.raises(error, match=name):
        make_durable(Celery(set_as_current=False, fixups=[]), **{name: value})


BRIEFLY = """
from datetime import timedelta

from operations.celery import make_durable
from tests.lab.durable.site.worker import app

moment = timedelta(seconds=0.1)
make_durable(app, retention=moment, dead_letter_retention=moment)
"""


def test_the_projects_worker_prunes_without_any_other_process(site):
    (site.path / "briefly.py").write_text(BRIEFLY)
    site.env["SEKALI_PRUNE_INTERVAL"] = "1"
    with site.app() as app:
        app.tasks["echo"].delay(1)
        app.tasks["create_then_fail"].delay("dead")
    assert Operation.objects.count() == 2
    site.start("-m celery -A briefly worker -l INFO -c 1 --without-mingle", ready="ready.")
    wait_until(lambda: not Operation.objects.exists())
    assert AuditEntry.objects.get().after == {"celery:create_then_fail": 1}
