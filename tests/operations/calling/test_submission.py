"""Accepting a request in code, without HTTP."""

import threading
from typing import Any

import pytest
from django.db import connection, transaction

from operations.calling.submission import submit
from operations.models import IdempotencyRecord, Operation
from operations.store.accepting import acceptance
from operations.store.accepting.acceptance import Accepted
from operations.store.database import DatabaseUnavailable
from tests.lab.accepting import owner
from tests.lab.services import ValkeyServer
from tests.operations.store.steps import in_thread

pytestmark = pytest.mark.slow

KIND = "scripted.local"


@pytest.fixture
def user(database: str, broker: ValkeyServer) -> int:
    return owner()


def submit_one(user: int, key: str = "k", **data: Any) -> Accepted:
    return submit(KIND, owner=user, key=key, data=data)


def test_a_replay_during_the_pruning_of_its_key_succeeds(user, monkeypatch):
    """It starts again if the record of the key disappears between two statements."""
    first, find = submit_one(user), acceptance.find_by_key

    def prune_and_find(**arguments):
        IdempotencyRecord.objects.all().delete()
        return find(**arguments)

    monkeypatch.setattr(acceptance, "find_by_key", prune_and_find)
    second = submit_one(user)
    assert not second.replayed
    assert IdempotencyRecord.objects.get().operation_id == second.operation["id"]
    assert Operation.objects.exclude(pk=first.operation["id"]).count() == 1


@pytest.mark.quick
@pytest.mark.parametrize("scope", ["", "tenant"])
def test_simultaneous_requests_with_one_key_are_one_operation(user, scope):
    together = threading.Barrier(8)

    def send():
        together.wait()
        return submit(KIND, owner=user, scope=scope, key="k", data={}).replayed

    runs = [in_thread(send) for _ in range(8)]
    for thread, _ in runs:
        thread.join()
    assert sorted(replayed for _, (replayed,) in runs) == [False] + [True] * 7
    assert Operation.objects.count() == 1


@pytest.mark.quick
def test_a_caller_that_rolls_back_has_submitted_nothing(user: int, broker: ValkeyServer) -> None:
    """Nothing is published either."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        submit_one(user)
        raise ZeroDivisionError
    assert Operation.objects.count() == IdempotencyRecord.objects.count() == 0
    with broker.client() as client:
        assert client.llen(f"sekali.op.{KIND}") == 0


@pytest.mark.quick
def test_in_a_transaction_the_message_is_published_after_the_commit(
    user: int, broker: ValkeyServer
) -> None:
    with broker.client() as client:
        with transaction.atomic():
            accepted = submit_one(user)
            assert client.llen(f"sekali.op.{KIND}") == 0
        assert client.llen(f"sekali.op.{KIND}") == 1
    assert not accepted.replayed
    assert submit_one(user).replayed


def test_an_operation_is_found_whose_answer_was_lost(
    user: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection dies after the insert; this is neither a replay nor a second insert."""

    accept = acceptance.accept
    lost: list[Any] = []

    def accept_and_lose(**arguments: Any) -> Any:
        row = accept(**arguments)
        if not lost:
            lost.append(row)
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        return row

    monkeypatch.setattr(acceptance, "accept", accept_and_lose)
    accepted = submit_one(user)
    assert not accepted.replayed
    assert accepted.operation["id"] == lost[0]["id"]
    assert Operation.objects.count() == 1


@pytest.mark.new_database
@pytest.mark.short_timeouts
def test_waiting_for_a_lock_is_bounded(user: int) -> None:
    """Then nothing is stored."""
    locked, release = threading.Event(), threading.Event()

    def hold() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("LOCK TABLE operations_idempotencyrecord IN ACCESS EXCLUSIVE MODE")
            locked.set()
            release.wait(100)
        connection.close()

    holder = threading.Thread(target=hold)
    holder.start()
    try:
        assert locked.wait(60)
        with pytest.raises(DatabaseUnavailable):
            submit_one(user)
    finally:
        release.set()
        holder.join()
    assert Operation.objects.count() == 0
    assert not submit_one(user).replayed


def test_a_replay_leaves_the_transaction_of_its_caller_durable(user: int) -> None:
    """Only the count of replays, committed alone, may be lost in a crash of the server."""
    submit_one(user)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SHOW synchronous_commit")
        before = cursor.fetchone()
        submit_one(user)
        cursor.execute("SHOW synchronous_commit")
        assert cursor.fetchone() == before
