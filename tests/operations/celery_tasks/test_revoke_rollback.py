"""``revoke()`` reaches the workers at once, while its cancellation waits for the commit."""

from contextlib import nullcontext

import pytest
from django.db import transaction

from operations import Handle
from operations.models import Operation
from tests.operations.celery_tasks import declare


def send_reminder():
    pass


@pytest.fixture
def remind(durable_app, broker):
    return declare(durable_app, send_reminder, name="shop.remind")


def warned(caplog):
    return [each.task_id for each in caplog.records if each.msg == "revoke_rolled_back"]


@pytest.mark.parametrize("outer", [nullcontext, transaction.atomic], ids=["whole", "savepoint"])
@pytest.mark.parametrize("commits", [False, True])
def test_a_rollback_is_logged(database, remind, caplog, outer, commits):
    call = remind.apply_async(countdown=600)
    with outer(), transaction.atomic():
        call.revoke()
        transaction.set_rollback(not commits)
    expected = ("cancelled", []) if commits else ("pending", [call.id])
    assert (Operation.objects.get().state, warned(caplog)) == expected


def test_cancel_and_an_id_without_a_call_log_nothing(database, remind, caplog):
    call = remind.apply_async(countdown=600)
    with transaction.atomic():
        Handle(call.id).cancel()
        remind.app.control.revoke("not-stored")
        transaction.set_rollback(True)
    assert (Operation.objects.get().state, warned(caplog)) == ("pending", [])


def test_the_rollback_of_a_test_case_logs_nothing(db, remind, caplog):
    call = remind.apply_async(countdown=600)
    with transaction.atomic():
        call.revoke()
        transaction.set_rollback(True)
    assert warned(caplog) == []
