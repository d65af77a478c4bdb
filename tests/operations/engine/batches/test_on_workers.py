"""Batches on real workers, with items that raise, hang, and kill their process."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import Group

from operations.models import Attempt, DeadLetter, Operation
from tests.lab.waiting import wait_until
from tests.operations.engine.batches.app.kinds import declare
from tests.operations.engine.pulling.guest_project import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]
on_both_pools = pytest.mark.parametrize("pool", [[], ["--threads=4"]], ids=["processes", "threads"])

PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.operations.engine.batches.app.settings"}
SHORT_CLAIMS = {
    "SEKALI_DATABASE_LOCK_TIMEOUT": "1",
    "SEKALI_DATABASE_IDLE_IN_TRANSACTION_TIMEOUT": "2",
    "SEKALI_CLAIM_TTL": "3",
}


@pytest.fixture
def kinds(stack):
    return declare()


def ended(handles, supervised=None):
    rows = Operation.objects.filter(pk__in=[each.id for each in handles]).order_by("seq")

    def have_ended():
        are_over = not rows.filter(finished_at=None).exists()
        if supervised and not supervised.is_running:
            supervised.discard()
            supervised.start(wait=False)
        return are_over

    wait_until(have_ended)
    return list(rows)


def stored():
    return sorted(group.name.split()[1] for group in Group.objects.filter(name__startswith="item"))


@pytest.mark.in_ci("processes")
@on_both_pools
def test_no_item_dies_because_of_another(stack, kinds, pool):
    worker = start(stack, *pool, **PROJECT, **(SHORT_CLAIMS if pool else {}))
    raises, *others = ended(kinds.prompt.enqueue_many(["raises", "a", "b", "c"]))
    assert (raises.state, raises.attempts) == ("dead", 1)
    assert {(row.state, row.attempts, row.bugs) for row in others} == {("done", 1, 0)}

    # A crash ends a worker with threads, so start it again as a supervisor does.
    other, kills = ended(kinds.prompt.enqueue_many(["d", "kills"]), worker if pool else None)
    assert (other.state, kills.state) == ("done", "dead")
    # On threads it may also have run alone, beside the item that killed their process.
    assert pool or (other.attempts, other.losses) == (1, 0)

    rows = ended(kinds.hurried.enqueue_many(["e", "hangs"]))
    assert [(row.state, row.result) for row in rows] == [("done", 1)] * 2
    assert Attempt.objects.filter(operation=rows[0], category="timeout").exists()

    assert stored() == [*"abcde", "hangs"]
    letters = DeadLetter.objects.values_list("operation", "category")
    assert dict(letters) == {raises.id: "bug", kills.id: "worker_lost"}


@pytest.mark.release
@on_both_pools
def test_a_batch_starts_when_it_is_full_or_has_waited_without_a_dispatcher(stack, kinds, pool):
    start(stack, "--no-dispatcher", *pool, **PROJECT)
    *full, rest = (kinds.patient.enqueue(name) for name in "abcd")
    assert [row.result for row in ended(full)] == [3] * 3
    (late,) = ended([kinds.brief.enqueue("e")])
    assert late.started_at >= late.created_at + timedelta(seconds=1)
    assert Operation.objects.get(pk=rest.id).state == "pending"


@pytest.mark.release
def test_a_worker_renews_the_claims_of_whole_batches(stack, kinds):
    handles = kinds.prompt.enqueue_many(["lasts", *"abcdefg"])
    start(stack, **PROJECT)
    assert [row.result for row in ended(handles)] == [4] * 8


@pytest.mark.release
def test_processes_compete_for_batches_behind_a_pooler(stack, kinds, pooler):
    names = [f"{number:03}" for number in range(100)]
    handles = kinds.prompt.enqueue_many(["raises", *names])
    stack.env["DATABASE_URL"] = pooler(6).url
    start(stack, "--concurrency=3", POOLED="1", **PROJECT)
    assert [row.state for row in ended(handles)] == ["dead", *["done"] * 100]
    assert stored() == names
