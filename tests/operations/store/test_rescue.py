"""Operations whose worker is gone."""

import pytest

from operations.models import Attempt, DeadLetter, Operation
from operations.observability.signature import signature
from operations.store.ending import rescue
from tests.lab.accepting import accept
from tests.operations.store.steps import claim, expire, state_of

pytestmark = pytest.mark.django_db


@pytest.mark.req("C1")
def test_the_third_loss_is_a_dead_letter() -> None:
    """With its times and its key."""
    id = accept(publish=False, key="the-key")
    for _ in range(3):
        assert state_of(id) == "pending"
        claim(id)
        expire(id)
        rescue.rescue_expired()
    assert state_of(id) == "dead"
    letter = DeadLetter.objects.get()
    assert (letter.category, letter.idempotency_key, letter.attempts) == (
        "worker_lost",
        "the-key",
        3,
    )
    assert "no signal or exit code" in letter.message
    assert letter.first_processed_at is not None
    assert letter.last_processed_at is not None
    assert letter.first_processed_at < letter.last_processed_at
    assert Attempt.objects.filter(outcome="lost").count() == 3


def test_only_the_claims_of_the_dead_process_are_rescued() -> None:
    """Not those of a later process with the same number."""
    mine, later = accept(publish=False), accept(publish=False)
    claim(mine, by="node/7.100#a")
    claim(later, by="node/7.200#a")
    freed, _ = rescue.rescue_claims_of("node/7.100")
    assert [lost.id for lost in freed] == [mine]
    assert (state_of(mine), state_of(later)) == ("pending", "running")


def test_a_release_is_not_counted() -> None:
    id = accept(publish=False)
    claim(id, by="node/7.100#a")
    rescue.return_claims_of("node/7.100")
    row = Operation.objects.get(pk=id)
    assert (row.state, row.attempts, row.losses, row.sent_at) == ("pending", 0, 0, None)


def test_lost_workers_stay_in_the_group_of_earlier_releases() -> None:
    id = accept(publish=False)
    for _ in range(3):
        claim(id)
        expire(id)
        rescue.rescue_expired()
    message = "The worker that held this operation ended without a word."
    assert DeadLetter.objects.get().signature == signature("worker_lost", "WorkerLost", message, "")


@pytest.mark.parametrize(
    ("process", "timed_out", "state"),
    [
        ("n/7.1.threads", False, "pending"),
        ("n/7.1.threads", True, "dead"),
        ("n/7.1", False, "dead"),
    ],
)
def test_a_loss_among_neighbours_makes_nothing_dead(process, timed_out, state):
    id = accept(publish=False)
    Operation.objects.update(losses=2)
    claim(id, by=f"{process}#a")
    rescue.rescue_claims_of(process, timed_out=timed_out)
    row = Operation.objects.get()
    assert (row.state, row.losses, row.retry_base) == (state, 3, state == "pending")


def test_one_attempt_of_a_process_can_be_ended():
    stuck, neighbour = accept(publish=False), accept(publish=False)
    claim(stuck, by="n/7.1.threads#a")
    claim(neighbour, by="n/7.1.threads#b")
    rescue.rescue_claims_of("n/7.1.threads#a", timed_out=True)
    assert (state_of(stuck), state_of(neighbour)) == ("pending", "running")
