"""Handlers that are interrupted around a transaction, or that leave one open."""

import select
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

import pytest
from billiard.exceptions import SoftTimeLimitExceeded
from django.db import connection, transaction

from operations import Claim, Refused
from operations import operation as declare
from operations.definitions import registry
from operations.engine.attempts import soft_time_limit
from operations.engine.attempts.executor import execute
from operations.models import Attempt, Operation
from operations.running.attempts import DeliveryOutcome
from tests.lab.accepting import accept
from tests.lab.scripted.models import Effect

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("own_kinds", "database", "broker", "locks", "cache_server"),
]

KIND, SPLIT = "scripted.local", "scripted.split"


class Play(Protocol):
    def __call__(
        self, handler: Callable[[Claim], Any], kind: str = KIND
    ) -> tuple[DeliveryOutcome, Operation]: ...


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Play:
    """Make one attempt with another handler."""

    def attempt(
        handler: Callable[[Claim], Any], kind: str = KIND
    ) -> tuple[DeliveryOutcome, Operation]:
        other = replace(registry.get(kind), handler=lambda claim, _payload: handler(claim))
        monkeypatch.setitem(registry._kinds, kind, other)
        id = accept(kind, publish=False)
        return execute(id, kind, process="test:1"), Operation.objects.get(pk=id)

    return attempt


def test_a_transaction_that_was_left_open_does_not_harm_the_next_task(play: Play) -> None:
    """Neither the end of this attempt, nor later ones in the same process."""

    def leave_open(_claim: Claim) -> None:
        transaction.atomic().__enter__()
        raise RuntimeError("in the middle")

    outcome, operation = play(leave_open)
    assert (outcome, operation.state) == (DeliveryOutcome.RETRY, "pending")
    for kind in (KIND, SPLIT):
        assert play(lambda _claim: transaction.atomic().__enter__(), kind)[1].state == "pending"
    assert not connection.in_atomic_block
    assert play(lambda _claim: None)[0] == DeliveryOutcome.DONE


@pytest.mark.parametrize("is_last", [True, False])
def test_a_session_that_the_server_has_ended_is_no_bug_of_the_handler(
    play: Play, is_last: bool
) -> None:
    """The handler computes for too long between two statements, or before the end."""

    def compute(_claim: Claim) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 20")
        select.select([connection.connection], [], [], 10)  # until the server says that it ends
        if not is_last:
            Effect.objects.exists()

    for _ in range(2):
        assert play(compute)[0] == DeliveryOutcome.RETRY
        connection.close()
    assert {(a.category, a.dependency) for a in Attempt.objects.all()} == {
        ("dependency", "database")
    }


def test_the_soft_time_limit_does_not_interrupt_a_commit(play: Play) -> None:
    """The attempt ends as a time-out after the commit, and not as a fault of the database."""

    def be_late(claim: Claim) -> None:
        with claim.fenced():
            Effect.objects.create(operation_id=claim.id, epoch=claim.epoch)
            # As if the signal came after this block, before the answer to the COMMIT.
            transaction.on_commit(soft_time_limit.expire)
        raise AssertionError("the limit was forgotten")

    outcome, operation = play(be_late, SPLIT)
    assert (outcome, operation.effects_began) == (DeliveryOutcome.RETRY, True)
    assert Attempt.objects.get().category == "timeout"
    with pytest.raises(SoftTimeLimitExceeded), soft_time_limit.enforced():
        soft_time_limit.expire()  # inside a handler it still interrupts


def test_a_hook_that_fails_after_the_commit_does_not_hide_the_end(play: Play) -> None:
    """The operation is done, so the attempt says so."""

    def fail() -> None:
        raise RuntimeError("in a hook")

    outcome, operation = play(lambda _claim: transaction.on_commit(fail))
    assert (outcome, operation.state) == (DeliveryOutcome.DONE, "done")


def test_a_refusal_with_any_text_is_stored(play: Play) -> None:
    """PostgreSQL cannot store NUL and lone surrogates."""

    def refuse(_claim: Claim) -> None:
        raise Refused("declined", "a\x00b\ud800c")

    outcome, operation = play(refuse)
    assert (outcome, operation.state) == (DeliveryOutcome.REFUSED, "failed")


@pytest.mark.parametrize("raises", [True, False])
def test_a_compensation_cannot_end_as_refused(raises):
    """Nobody would see it: the discarded operation would stay dead, with no open dead letter."""

    def undo(claim, _payload):
        if raises:
            raise Refused("gone")
        claim.step("a", claim.refuse, "gone")

    declare("t.work", atomic=False, compensate=undo)(lambda: None)
    id = accept("t.work.compensate", publish=False, operation=accept(publish=False))
    assert execute(id, "t.work.compensate", process="test:1") is DeliveryOutcome.RETRY
    assert Attempt.objects.get().category == "bug"
