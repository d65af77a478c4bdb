"""An attempt ends the coroutines and threads that it has abandoned, and no others."""

import asyncio
import sys
import threading
from contextlib import suppress
from functools import partial

import pytest
from asgiref.sync import sync_to_async
from celery.exceptions import SoftTimeLimitExceeded

from locks import Lease, leased
from locks.leases import acquiring, deadlocks
from operations import current_claim
from operations.celery.tasks import coroutines
from operations.running.attempts import abandoned, executors
from tests.contract import feature
from tests.contract.job_declarations import STEPS
from tests.lab.scripted.models import Counter
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.leases.holding import held, together

pytestmark = pytest.mark.slow


async def fail():
    await asyncio.sleep(0)
    raise ValueError


async def in_gather(part):
    await asyncio.gather(fail(), part)


async def as_own_task(part):
    task = asyncio.create_task(part)
    await asyncio.sleep(0)
    await asyncio.gather(fail(), task)


async def in_inner_gather(part):
    await asyncio.gather(fail(), asyncio.gather(part))


async def in_gathered_coroutine(part):
    async def outer():
        await asyncio.gather(part, asyncio.sleep(PATIENCE))

    await asyncio.gather(fail(), outer())


async def in_as_completed(part):
    for each in asyncio.as_completed([fail(), part]):
        await each


async def after_timeout_of_as_completed(part):
    async for _ in asyncio.as_completed([part], timeout=0):
        pass


async def after_caught_error(part):
    with suppress(ValueError):
        await in_gather(part)


WAYS = [
    pytest.param(in_gather, marks=pytest.mark.quick),
    as_own_task,
    in_inner_gather,
    in_gathered_coroutine,
    in_as_completed,
    after_timeout_of_as_completed,
    after_caught_error,
]


def declare(jobs, function, **options):
    job = jobs.declare(**options)(function)
    if jobs.is_task:
        coroutines.adopt(jobs.app)  # as a worker does at its start
    return job


def run(jobs, function, **options):
    return jobs.attempt(jobs.call(declare(jobs, function, **options)))


def as_seen_by_clean_up(jobs, abandon):
    """The leases and the attempt's own rows that an abandoned coroutine finds in ``finally``."""
    seen = []

    async def part():
        try:
            await asyncio.sleep(PATIENCE)
        finally:
            await asyncio.sleep(0.02)
            seen.append((await asyncio.to_thread(held), await Counter.objects.acount()))

    @leased("a")
    async def work():
        await Counter.objects.acreate(name="uncommitted")
        await abandon(part())

    run(jobs, work, atomic=True)
    return seen


@feature("Async code")
@pytest.mark.parametrize("abandon", WAYS)
def test_a_leftover_is_cancelled_and_cleans_up_under_the_lease_and_the_transaction(jobs, abandon):
    assert as_seen_by_clean_up(jobs, abandon) == [(["a"], 1)]


@feature("Async code")
def test_without_the_guard_it_outlives_the_attempt(jobs, monkeypatch):
    left = []
    monkeypatch.setattr(abandoned.Work, "_cancel", lambda _: 0)

    async def work():
        left.append(asyncio.get_running_loop().create_task(asyncio.sleep(PATIENCE)))
        await in_gather(*left)

    run(jobs, work)
    assert not left[0].done()
    left[0].get_loop().call_soon_threadsafe(left[0].cancel)


@feature("Async code")
def test_a_clean_up_that_has_begun_is_not_cancelled_again(jobs):
    cleaned = []

    async def part(seconds):
        try:
            await asyncio.sleep(PATIENCE)
        finally:
            await asyncio.sleep(seconds)
            cleaned.append(await Counter.objects.acount())

    async def work():
        await asyncio.wait_for(asyncio.gather(part(0), part(0.05), part(0.1)), 0.01)

    run(jobs, work)
    assert cleaned == [0, 0, 0]


@feature("Async code")
@pytest.mark.parametrize("how", ["to_thread", "executor", "timeout"])
def test_the_lease_lasts_until_an_abandoned_thread_has_ended(jobs, how):
    has_begun, has_left, seen = threading.Event(), threading.Event(), []

    def upload():
        has_begun.set()
        has_left.wait(PATIENCE)
        threading.Event().wait(0.1)  # time for a wrong release
        seen.append(held())

    @leased("a")
    async def work():
        loop = asyncio.get_running_loop()
        thread = asyncio.ensure_future(
            loop.run_in_executor(None, upload) if how == "executor" else asyncio.to_thread(upload)
        )
        await asyncio.to_thread(has_begun.wait, PATIENCE)
        try:
            await (asyncio.wait_for(thread, 0.01) if how == "timeout" else in_gather(thread))
        finally:
            has_left.set()

    run(jobs, work)
    assert (seen, held()) == ([["a"]], [])


@feature("Async code")
def test_the_wait_for_a_thread_has_an_end(jobs, monkeypatch, caplog):
    assert abandoned.PATIENCE == 300
    monkeypatch.setattr(abandoned, "PATIENCE", 0.05)
    has_begun, may_end = threading.Event(), threading.Event()

    async def work():
        thread = asyncio.create_task(asyncio.to_thread(lambda: has_begun.set() or may_end.wait()))
        await asyncio.to_thread(has_begun.wait, PATIENCE)
        thread.cancel()

    try:
        assert run(jobs, work).state == "done"
    finally:
        may_end.set()
    assert "abandoned_work_still_running" in [each.msg for each in caplog.records]


@feature("Async code")
def test_the_background_work_of_a_shared_client_outlives_the_call_that_began_it(jobs):
    may_end, background = threading.Event(), []

    def read():
        return asyncio.to_thread(may_end.wait, PATIENCE)

    async def supervise():
        await asyncio.gather(read(), read())

    async def collect():
        async for _ in asyncio.as_completed([read()]):
            pass

    async def await_too(task):
        await task

    async def opens():
        shared = asyncio.create_task(read())
        background.extend(map(asyncio.create_task, [supervise(), collect(), await_too(shared)]))
        background.extend([asyncio.create_task(read()), asyncio.gather(read())])
        await in_gather(shared)

    async def uses():
        stopped = [each for each in background if each.done()]
        may_end.set()
        await asyncio.gather(*background)
        assert not stopped

    assert run(jobs, opens).state != "done"
    assert run(jobs, uses).state == "done"


@feature("Async code")
def test_the_gathered_steps_of_a_failed_attempt_finish_under_its_lease(jobs):
    has_begun, seen = asyncio.Event(), []

    async def book(_key):
        has_begun.set()
        await asyncio.sleep(0.1)
        seen.append(await asyncio.to_thread(held))

    async def fail_meanwhile():
        await has_begun.wait()
        raise ValueError

    @leased("a")
    async def work():
        await asyncio.gather(current_claim().acall("book", book), fail_meanwhile())

    row = run(jobs, work, **STEPS)
    assert (seen, [step.name for step in row.steps.all()]) == ([["a"]], ["book"])


@feature("Async code")
def test_the_busy_threads_of_one_attempt_stall_no_other(jobs):
    may_end, busy = threading.Event(), []

    async def exports():
        waits = (asyncio.to_thread(may_end.wait) for _ in range(executors.THREADS))
        busy.extend(map(asyncio.create_task, waits))
        await asyncio.sleep(0)

    async def confirms():
        await asyncio.wait_for(asyncio.to_thread(may_end.set), PATIENCE)
        await asyncio.gather(*busy)

    try:
        assert [run(jobs, each).state for each in (exports, confirms)] == ["done", "done"]
    finally:
        may_end.set()


@feature("Async code")
@pytest.mark.parametrize("in_steps", [False, True])
def test_a_limit_in_a_plain_function_cancels_the_whole_coroutine(jobs, in_steps):
    all_queued, ran = threading.Event(), []

    def save(number):
        all_queued.wait(PATIENCE)
        ran.append(number)
        raise SoftTimeLimitExceeded  # as the signal's handler does

    async def work():
        call = (
            (lambda n: current_claim().astep(str(n), save, n)) if in_steps else sync_to_async(save)
        )
        saves = asyncio.gather(*map(call, range(5)), return_exceptions=True)
        await asyncio.sleep(0)
        all_queued.set()
        try:
            await saves
        finally:
            ran.append(await Counter.objects.acount())

    row = run(jobs, work, **STEPS)
    assert (ran, row.history.get().error_type) == ([0, 0], "SoftTimeLimitExceeded")


@feature("Async code")
def test_a_coroutine_can_catch_the_exit_of_a_plain_function(jobs):
    async def work():
        with suppress(SystemExit):
            await sync_to_async(sys.exit)(-1)  # as a management command may
        await Counter.objects.acreate(name="went on")

    assert (run(jobs, work).state, Counter.objects.count()) == ("done", 1)


@feature("Async code")
def test_a_release_does_not_queue_behind_a_plain_function_that_waits_for_it(jobs):
    def plain():
        with Lease("a", ttl=600, wait=PATIENCE):
            pass

    async def work():
        async with Lease("a", ttl=600):
            waiter = asyncio.create_task(sync_to_async(plain)())
            await asyncio.sleep(0)
        await waiter

    assert run(jobs, work, atomic=False).state == "done"


def cross(jobs, wait):
    """Let two atomic calls take two leases in opposite orders, and return their rows."""
    both, has_begun = asyncio.Barrier(2), threading.Event()

    @leased("{name}", wait=wait)
    async def book(name): ...

    async def transfer(first: str, second: str):
        await book(first)
        has_begun.set()
        await asyncio.wait_for(both.wait(), PATIENCE)
        await book(second)

    def attempt_second():
        # ``attempt()`` briefly locks all waiting rows, and the first claim would skip a locked one.
        assert has_begun.wait(PATIENCE)
        return jobs.attempt(second)

    job = declare(jobs, transfer, atomic=True)
    first, second = jobs.call(job, "a", "b"), jobs.call(job, "b", "a")
    return together([partial(jobs.attempt, first), attempt_second])


@feature("Async code")
@pytest.mark.usefixtures("lease_backend")
def test_one_of_two_deadlocked_helpers_gives_way(jobs):
    winner, loser = sorted(cross(jobs, PATIENCE), key=lambda row: row.state)
    assert (winner.state, loser.state) == ("done", "pending")
    assert loser.history.get().details["undone_by"] == "deadlock"


@feature("Async code")
def test_without_the_transactions_name_a_wait_must_run_out(jobs, monkeypatch):
    monkeypatch.setattr(deadlocks, "with_transaction", lambda claim, _keeper: claim)
    errors = [each.error_type for row in cross(jobs, 0.5) for each in row.history.all()]
    assert "LeaseHeld" in errors


@feature("Async code")
@pytest.mark.parametrize("is_guarded", [True, False])
def test_the_coroutines_of_one_transaction_are_no_deadlock(jobs, monkeypatch, is_guarded):
    reports, must_give_way = [], acquiring.Acquirer._must_give_way

    def noting(acquirer, holder):
        reports.append(holder)
        return must_give_way(acquirer, holder) or not is_guarded

    @leased("a")
    async def book():
        await asyncio.to_thread(wait_until, lambda: len(reports) > 2 * is_guarded)

    async def work():
        await asyncio.gather(book(), book())

    monkeypatch.setattr(acquiring.Acquirer, "_must_give_way", noting)
    assert run(jobs, work, atomic=True).state == ("done" if is_guarded else "pending")
