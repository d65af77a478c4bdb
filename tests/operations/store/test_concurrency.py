"""Several operations at once on one resource, up to the ``concurrency`` of their kind."""

import threading

import pytest
from django.db import IntegrityError

from operations import operation
from operations.errors import ClaimLost
from operations.models import Operation
from operations.store.ending import rescue, settlement
from operations.store.ending.ending_types import Done
from tests.lab.accepting import accept
from tests.operations.store.steps import RETENTION, expire, in_thread
from tests.operations.store.strict_kind import claim, due

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

KIND = "test.export"
RUNNING = Operation.objects.filter(state="running")


@pytest.fixture
def ids(database):
    @operation(KIND, resource="tenant", concurrency=3)
    def export() -> None: ...

    return [handle.id for handle in export.enqueue_many([{}] * 8)]


def finish(row):
    return [woken.id for woken in settlement.settle(row, Done(None), retention=RETENTION)]


def test_as_many_are_sent_as_may_run_and_each_end_wakes_another(ids):
    assert due(KIND) == ids[:3]
    rows = [claim(id, KIND) for id in ids[:3]]
    assert claim(ids[3], KIND) is None
    assert due(KIND) == []
    assert [finish(row) for row in rows[:2]] == [ids[3:4], ids[3:5]]
    assert [bool(claim(id, KIND)) for id in ids[3:6]] == [True, True, False]


def test_simultaneous_claims_fill_every_slot_and_no_more(ids):
    together = threading.Barrier(len(ids))

    def compete(id):
        Operation.objects.exists()
        together.wait(60)
        claim(id, KIND)

    for thread, _ in [in_thread(lambda id=id: compete(id)) for id in ids]:
        thread.join()
    assert sorted(RUNNING.values_list("slot", flat=True)) == [0, 1, 2]
    with pytest.raises(IntegrityError):
        RUNNING.update(slot=1)


def test_a_stale_worker_frees_no_slot(ids):
    stale, _, _ = (claim(id, KIND) for id in ids[:3])
    expire(stale.id)
    rescue.rescue_expired()
    assert claim(stale.id, KIND)
    with pytest.raises(ClaimLost):
        finish(stale)
    assert claim(ids[3], KIND) is None


def test_a_kind_without_concurrency_has_the_resource_for_itself(ids):
    first, second = (claim(id, KIND) for id in ids[:2])
    alone = accept(publish=False, on="tenant")
    Operation.objects.filter(pk=alone).update(priority=10)
    assert claim(ids[2], KIND) is None, "it overtook the one with the higher priority"
    finish(first)
    assert claim(alone, "scripted.local") is None
    finish(second)
    assert claim(alone, "scripted.local")
    assert claim(ids[2], KIND) is None
