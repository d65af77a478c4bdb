"""``revoke()`` of a stored call reaches the workers only if its transaction commits."""

from contextlib import nullcontext
from unittest import mock

import pytest
from django.db import transaction
from kombu.exceptions import OperationalError

from operations.models import Operation
from tests.lab.durable import declare


def send_reminder():
    pass


@pytest.fixture
def remind(durable_app, broker):
    return declare(durable_app, send_reminder, name="shop.remind")


@pytest.fixture
def broadcast(remind):
    with mock.patch.object(remind.app.control, "broadcast") as broadcast:
        yield broadcast


def revoked(broadcast):
    return [each.kwargs["arguments"]["task_id"] for each in broadcast.call_args_list]


@pytest.mark.parametrize("outer", [nullcontext, transaction.atomic], ids=["whole", "savepoint"])
@pytest.mark.parametrize("commits", [False, True])
def test_the_broadcast_waits_for_the_commit(database, remind, broadcast, outer, commits):
    call = remind.apply_async(countdown=600)
    with outer(), transaction.atomic():
        call.revoke()
        assert revoked(broadcast) == []
        transaction.set_rollback(not commits)
    expected = ("cancelled", [[call.id]]) if commits else ("pending", [])
    assert (Operation.objects.get().state, revoked(broadcast)) == expected


def test_an_id_without_a_stored_call_is_broadcast_at_once(database, remind, broadcast):
    call = remind.apply_async(countdown=600)
    with transaction.atomic():
        remind.app.control.revoke([call.id, "not-stored"], terminate=True)
        assert revoked(broadcast) == [["not-stored"]]
    assert revoked(broadcast) == [["not-stored"], [call.id]]
    assert broadcast.call_args.kwargs["arguments"]["terminate"]


def test_a_broker_that_is_down_stops_no_other_callback(database, remind, broadcast, caplog):
    call, ran = remind.apply_async(countdown=600), []
    broadcast.side_effect = OperationalError
    with transaction.atomic():
        call.revoke()
        transaction.on_commit(lambda: ran.append(True))
    assert (Operation.objects.get().state, ran) == ("cancelled", [True])
    assert "revoke_not_broadcast" in caplog.text


def test_a_test_case_broadcasts_at_once(db, remind, broadcast):
    call = remind.apply_async(countdown=600)
    call.revoke()
    assert revoked(broadcast) == [call.id]
