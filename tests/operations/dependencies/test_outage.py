"""A dependency is down or slow while operations wait for it, with real workers."""

import time
import uuid
from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db.models import F, Sum
from django.db.models.functions import Now

from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.dependencies.fake_supplier import FakeSupplier
from tests.operations.dependencies.supplier_calls import KIND, many

pytestmark = pytest.mark.slow


@pytest.fixture
def outside(stack: Stack) -> Iterator[FakeSupplier]:
    """The supplier that the stack's processes call."""
    with FakeSupplier() as outside:
        stack.env["SUPPLIER_URL"] = outside.url
        yield outside


def done(ids: list[uuid.UUID]) -> int:
    return Operation.objects.filter(id__in=ids, state="done").count()


@pytest.mark.req("B7")
def test_a_dependency_gets_few_calls_while_it_is_down_and_while_it_recovers(stack, outside):
    """No operation is lost, few attempts are counted, and other kinds are not delayed."""
    outside.mode = "fail"
    stack.env |= {"SEKALI_BREAKER_COOLDOWN": "1", "SEKALI_BREAKER_MINIMUM": "10"}
    stack.start(apis=0, workers=1, sandbox=False)
    ids = many(100)
    others = [accept(label="x") for _ in range(20)]
    wait_until(lambda: done(others) == 20)
    syncs = Operation.objects.filter(kind=KIND)
    # Don't wait for a deferral, since an open breaker may hold every call before it is claimed.
    wait_until(lambda: len(outside.calls) >= 10)
    time.sleep(5)

    # Ten calls open the breaker, and each child may make one more. Then there are only probes.
    assert 10 <= len(outside.calls) <= 20
    assert Attempt.objects.filter(kind=KIND).count() <= len(outside.calls)
    assert not syncs.filter(state="dead").exists()
    # They wait in the table, instead of being deferred again and again.
    assert syncs.aggregate(times=Sum("deferrals"))["times"] <= 3 * len(ids)

    # However long they have waited, only the ramp delays them now.
    syncs.update(deferred_since=F("deferred_since") - timedelta(minutes=10))
    outside.mode = "ok"
    recovery = time.monotonic()

    def all_done():
        late = Now() + timedelta(seconds=20)
        assert not syncs.filter(state="pending", attempts=0, not_before__gt=late).exists()
        return done(ids) == len(ids)

    wait_until(all_done, timeout=200)
    per_second = outside.per_second(recovery)
    first = next(n for n, count in enumerate(per_second) if count)
    assert sum(per_second[first : first + 3]) <= 12, per_second


@pytest.mark.release
def test_a_dependency_that_hangs_does_not_occupy_the_whole_worker(
    stack: Stack, outside: FakeSupplier
) -> None:
    """The bulkhead leaves one process of four to other kinds."""
    outside.mode = "hang"
    stack.env["SUPPLIER_TIMEOUT"] = "45"
    stack.start(apis=0, workers=0, sandbox=False)
    stack.add_worker(concurrency=4)
    many(20)
    wait_until(lambda: len(outside.calls) >= 3)
    time.sleep(0.5)
    others = [accept(label="x") for _ in range(20)]
    wait_until(lambda: Effect.objects.filter(operation_id__in=others).count() == 20)
    assert len(outside.calls) == 3
