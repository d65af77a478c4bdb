"""The helpers with which projects test their own operations."""

import socket
import threading
from datetime import timedelta
from decimal import Decimal

import pytest
from django.core import mail
from django.db import transaction
from django.test import TestCase

from inventory.supplier_dependency import SUPPLIER
from operations import DependencyError, NotReady, operation, testing
from operations.models import Attempt, DeadLetter, KindControl, Operation
from tests.lab.scripted.models import Effect
from tests.operations.running.attempts.running import failures, row, write, written

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]


def send():
    mail.send_mail("Receipt", "", "shop@example.com", ["buyer@example.com"])


class InsideTestCase(TestCase):
    def test_enqueued_lists_typed_arguments_until_they_are_drained(self):
        @operation("t.receipt")
        def receipt(order_id: int, total: Decimal) -> Decimal:
            transaction.on_commit(send)
            return total * order_id

        handle = receipt.enqueue(2, total=Decimal("9.50"))
        assert testing.enqueued(receipt) == [{"order_id": 2, "total": Decimal("9.50")}]
        with self.captureOnCommitCallbacks(execute=True):
            testing.drain()
            assert len(mail.outbox) == 1
        assert (testing.enqueued("t.receipt"), len(mail.outbox)) == ([], 1)
        assert handle.wait(timeout=5) == Decimal("19.00")


@pytest.mark.parametrize("crash", [False, True])
def test_a_dry_run_is_done_as_in_a_worker(crash):
    @operation("t.dry")
    def dry(claim):
        write(claim)
        transaction.set_rollback(True)
        return "checked"

    handle = dry.enqueue()
    testing.drain(crash=crash)
    assert (row(handle).result, written()) == ("checked", []), failures()


def test_follow_ups_resources_and_dependencies_need_no_server(monkeypatch):
    @operation("t.chain", resource="r", dependencies=[SUPPLIER.name])
    def chain(claim, n: int):
        with SUPPLIER.call():
            write(claim, str(n))
        if n:
            transaction.on_commit(lambda: chain.enqueue(n - 1))

    senders = []
    for name in ("connect", "sendall"):

        def spy(*arguments, real=getattr(socket.socket, name)):  # noqa: B008
            senders.append(threading.current_thread())
            return real(*arguments)

        monkeypatch.setattr(socket.socket, name, spy)
    chain.enqueue(2)
    testing.drain()
    assert written() == ["2", "1", "0"]
    assert threading.current_thread() not in senders


def test_waits_are_skipped_only_on_request_and_in_the_order_of_time():
    @operation("t.flaky", retry_backoff=[600])
    def flaky(claim, label: str):
        if claim.attempt == 1:
            raise DependencyError("mail")
        write(claim, label)

    for days in (3, 1, 0):
        flaky.using(run_after=timedelta(days=days)).enqueue(str(days))
    testing.drain()
    assert (written(), Attempt.objects.count()) == ([], 1)
    testing.drain(skip_waits=True)
    assert written() == ["0", "1", "3"]


def test_skipped_deferrals_reach_their_limit():
    @operation("t.never")
    def never():
        raise NotReady(1000)

    never.enqueue()
    testing.drain(skip_waits=True, raise_errors=False)
    assert DeadLetter.objects.get().error_type == "DeferredTooLong"


def test_endless_work_is_an_error():
    @operation("t.endless")
    def endless():
        endless.enqueue()

    endless.enqueue()
    with pytest.raises(RuntimeError, match="after 3 rounds"):
        testing.drain(max_rounds=3)


def test_a_paused_kind_stays_pending():
    handle = operation("t.write")(write).enqueue()
    KindControl.objects.create(kind="t.write", paused=True)
    testing.drain(skip_waits=True)
    assert row(handle).state == "pending"


@pytest.mark.parametrize(
    ("atomic", "body", "mails"),
    [(True, send, 2), (False, send, 2), (True, lambda: transaction.on_commit(send), 1)],
)
def test_a_crash_catches_a_handler_that_mails_twice(atomic, body, mails):
    handle = operation("t.mail", atomic=atomic, max_retries=0)(body).enqueue()
    testing.drain(crash=True)
    assert len(mail.outbox) == mails
    assert (row(handle).state, row(handle).attempts, row(handle).losses) == ("done", 1, 0)


def test_a_crash_reaches_each_fenced_block_although_earlier_ones_are_skipped():
    entered = []

    @operation("t.fenced", atomic=False)
    def fenced(claim):
        if not written():
            with claim.fenced():
                entered.append(write(claim, "a"))
        with claim.fenced():
            entered.append(write(claim, "b"))
            claim.finish()

    fenced.enqueue()
    testing.drain(crash=True)
    assert (entered, written()) == ([*"aabb"], [*"ab"])


@pytest.mark.parametrize("atomic", [True, False])
def test_a_database_error_does_not_break_the_test(atomic):
    operation("t.broken", atomic=atomic)(lambda claim: write(claim, None)).enqueue()
    testing.drain(skip_waits=True, raise_errors=False)
    assert DeadLetter.objects.get().error_type == "IntegrityError"


def test_a_deferred_constraint_fails_as_at_a_real_commit():
    operation("t.orphan")(lambda: Operation.objects.update(owner_id=-1)).enqueue()
    testing.drain(raise_errors=False)
    assert failures()[0][0] == "IntegrityError"


def test_the_writes_of_an_async_handler_roll_back():
    @operation("t.async")
    async def work(claim):
        await Effect.objects.acreate(operation_id=claim.id, epoch=claim.epoch, label="x")

    work.enqueue()
    testing.drain(crash=True)
    assert written() == ["x"]
