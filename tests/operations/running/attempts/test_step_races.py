"""Steps, signals and progress beside other connections."""

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from operations import operation
from operations.models import Step
from operations.store.claiming import claims
from operations.store.ending import rescue
from operations.store.running import steps
from operations.testing import drain
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import (
    attempt,
    elsewhere,
    failures,
    row,
    write,
    written,
)
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]


@pytest.mark.parametrize("guarded", [True, False])
@pytest.mark.parametrize("earlier", [0, 1])
def test_a_worker_that_lost_its_claim_cannot_store_a_step(guarded, earlier, monkeypatch):
    @operation("t.slow", atomic=False)
    def slow(claim):
        if earlier:
            claim.step("earlier", int)
        claim.step(
            "a", lambda: write(claim) + str(elsewhere(lambda: rescue.return_claims_of("test:1")))
        )

    if not guarded:
        unguarded = steps.STORE.replace(steps.CLAIM_IS_HELD, "id = %(id)s")
        monkeypatch.setattr(steps, "STORE", unguarded.replace("attempts - 1", "0"))
    attempt(slow.enqueue())
    assert (Step.objects.count() - earlier, written()) == ((0, []) if guarded else (1, ["x"]))


@pytest.mark.parametrize("guarded", [True, False])
def test_a_signal_that_commits_while_the_handler_falls_asleep_is_not_missed(guarded):
    senders, sent = [], []

    def send():
        with transaction.atomic():
            sent.append(handle.signal("a", 1))
            wait_until(lambda: row(handle).waiting)

    def just_too_late():
        senders.append(in_thread(send)[0])
        wait_until(lambda: sent)

    @operation("t.waits", atomic=False)
    def waits(claim):
        return claim.wait_for("a", poll=just_too_late, poll_every=600)

    handle = waits.enqueue()
    attempt(handle)
    senders[0].join()
    if guarded:
        steps.deliver_signals()
    assert attempt(handle).state == ("done" if guarded else "pending")


def test_a_rescued_operation_honours_a_request_to_cancel():
    handle = operation("t.write")(write).enqueue()
    assert claims.claim(handle.id, "t.write", claimed_by="gone#1", fifo=False)
    assert handle.cancel()
    rescue.rescue_claims_of("gone")
    assert (attempt(handle).state, written()) == ("cancelled", [])


def test_the_parent_wakes_once_when_its_last_children_end_together():
    inside, runs = [], []

    @operation("t.twin")
    def twin(claim):
        inside.append(claim.id)
        wait_until(lambda: len(inside) == 2)

    @operation("t.parent", atomic=False)
    def parent(claim):
        runs.append(claim.epoch)
        claim.map("twins", twin, [{}, {}])

    handle = parent.enqueue()
    asleep = attempt(handle)
    twins = [twin.get(child["id"]) for child in steps.children(Step.objects.get())]
    for thread, _ in [in_thread(lambda t=t: [attempt(t), steps.wake_parents()]) for t in twins]:
        thread.join()
    assert row(handle).version == asleep.version + 1
    drain()
    assert (row(handle).state, len(runs)) == ("done", 2)


def test_progress_of_an_atomic_handler_is_visible_and_cheap():
    @operation("t.counts")
    def counts(claim):
        write(claim)
        before = row(handle).version
        with CaptureQueriesContext(connection) as queries:
            for n in range(10_000):
                claim.progress(n + 1, 10_000, "rows")
        wait_until(lambda: (elsewhere(lambda: row(handle)).progress or {}).get("done") == 10_000)
        return [len(queries), 0 < row(handle).version - before < 500, elsewhere(written)]

    handle = counts.enqueue()
    assert attempt(handle).result == [0, True, []], failures()


def test_cancelling_rolls_an_async_handler_back():
    @operation("t.async")
    async def work(claim):
        await Effect.objects.acreate(operation_id=claim.id, epoch=claim.epoch)
        claim.progress(1)
        elsewhere(handle.cancel)
        claim.check_cancelled()

    handle = work.enqueue()
    assert (attempt(handle).state, written()) == ("cancelled", []), failures()
