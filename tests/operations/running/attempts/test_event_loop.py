"""Coroutines of all attempts share one event loop, and nothing else."""

import asyncio
import contextvars
import multiprocessing
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, connections
from django.utils import translation

from operations import OperationFailed, Refused, operation
from operations.engine.attempts import soft_time_limit
from operations.models import Attempt
from operations.observability import logs
from operations.observability.redaction import redact
from operations.running.attempts import awaiting, event_loop, executors
from operations.testing import drain
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import (
    attempt,
    elsewhere,
    failures,
    row,
    sql,
    write,
    written,
)
from tests.operations.running.attempts.step_handlers import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

awrite = sync_to_async(write)


async def loop_id():
    return id(asyncio.get_running_loop())


def on_shared_loop(coroutine):
    return event_loop.Run().wait(coroutine)


@pytest.mark.quick
def test_attempts_share_a_loop_that_plain_handlers_do_not_use(db):
    def bridging():
        return async_to_sync(loop_id)()

    first, plain, second = start(loop_id), start(bridging), start(loop_id)
    drain()
    assert row(first).result == row(second).result != row(plain).result


def test_the_loop_takes_the_keyword_arguments_of_asyncio(db):
    async def by_name():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(executor=ThreadPoolExecutor(1))
        number = await loop.run_in_executor(executor=None, func=lambda: 7)
        await loop.shutdown_default_executor()
        return number

    handle = start(by_name)
    drain()
    assert row(handle).result == 7


def test_a_default_executor_serves_only_the_attempt_that_set_it(db):
    def helper():
        return asyncio.to_thread(lambda: threading.current_thread().name.rpartition("_")[0])

    async def with_own():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1, "own"))
        name = await helper()
        await loop.shutdown_default_executor()
        return name

    async def later():
        return await helper()

    handles = start(with_own), start(later)
    drain()
    assert [row(each).result for each in handles] == ["own", "event-loop-helper"]


def test_a_fork_starts_its_own_loop():
    inherited = on_shared_loop(loop_id())

    def child():
        assert on_shared_loop(loop_id()) != inherited

    process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
    process.start()
    wait_until(lambda: process.exitcode is not None)
    assert (process.exitcode, on_shared_loop(loop_id())) == (0, inherited)


@pytest.mark.quick
def test_simultaneous_attempts_keep_their_own_transaction_and_context(database, broker):
    together, own, seen = asyncio.Barrier(3), contextvars.ContextVar("own"), {}

    def state():
        hidden = [name for name in ("secret-de", "secret-fr", "secret-it") if redact(name) != name]
        return logs.current_fields()["operation_id"], translation.get_language(), own.get(), hidden

    @operation("t.together", personal=["name"])
    async def work(claim, name: str):
        own.set(name)
        translation.activate(name[-2:])
        await awrite(claim, name)
        await together.wait()
        seen[name] = [state(), await sync_to_async(state)(), await sync_to_async(written)()]
        await together.wait()
        if name == "secret-fr":
            raise Refused("no")

    handles = {name: work.enqueue(name) for name in ("secret-de", "secret-fr", "secret-it")}
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda each: elsewhere(lambda: attempt(each)), handles.values()))
    for name, handle in handles.items():
        expected = str(handle.id), name[-2:], name, [name]
        assert seen[name] == [expected, expected, [name]]
    assert sorted(written()) == ["secret-de", "secret-it"]


def test_the_language_of_the_attempt_reaches_its_coroutine():
    async def language():
        return translation.get_language()

    with translation.override("de"):
        assert on_shared_loop(language()) == "de"
    assert on_shared_loop(language()) != "de"


def test_a_task_left_behind_cannot_use_the_next_attempt(db):
    go, tasks = asyncio.Event(), []

    async def later(use):
        await go.wait()
        await use()

    async def leaves(claim):
        uses = [
            lambda: awrite(claim, "left"),
            lambda: claim.astep("a", write, claim, "left"),
            lambda: claim.progress(1),
            claim.check_cancelled,
        ]
        tasks.extend(asyncio.create_task(later(use)) for use in uses)

    async def follows(claim):
        await awrite(claim, "next")
        go.set()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        return [type(each).__name__ for each in errors]

    start(leaves)
    handle = start(follows, atomic=True)
    drain()
    assert (row(handle).result, written()) == (["RuntimeError"] * 4, ["next"])


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_an_exit_does_not_end_the_loop(error, in_task):
    async def leave():
        raise error

    async def handler():
        await (asyncio.create_task(leave()) if in_task else leave())

    before = on_shared_loop(loop_id())
    with pytest.raises(error):
        on_shared_loop(handler())
    assert on_shared_loop(loop_id()) == before


def test_a_helper_thread_keeps_no_connection(database):
    def query():
        sql("SELECT 1")
        return connections["default"]

    assert on_shared_loop(asyncio.to_thread(query)).connection is None


@pytest.mark.parametrize(("count", "is_kept"), [(1, True), (5, False)])
def test_only_a_few_idle_helper_threads_are_kept_for_later_runs(monkeypatch, count, is_kept):
    monkeypatch.setattr(executors, "_idle", [])
    together = threading.Barrier(count)

    def meet():
        together.wait()
        return threading.current_thread()

    async def threads():
        return await asyncio.gather(*(asyncio.to_thread(meet) for _ in range(count)))

    first = on_shared_loop(threads())
    assert len(executors._idle) == is_kept
    if is_kept:
        on_shared_loop(threads())
        (pool,) = executors._idle
        pool.shutdown()
    wait_until(lambda: not any(each.is_alive() for each in first))


@pytest.fixture(params=["signal", "thread"])
def expire(request):
    """A coroutine that lets the soft limit of this thread's attempt expire, and then hangs."""
    main, timers = threading.get_ident(), []

    def on_signal(*_):
        signal.signal(signal.SIGUSR1, lambda *_: None)
        soft_time_limit.expire()

    async def expire():
        timers.append(await sync_to_async(soft_time_limit.timer)())
        # Python misses a signal that comes just before the thread blocks on its lock.
        while True:
            await asyncio.sleep(0.05)
            if request.param == "signal":
                signal.pthread_kill(main, signal.SIGUSR1)
            else:
                timers[0].interrupt()

    before = signal.signal(signal.SIGUSR1, on_signal)
    yield expire
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("place", ["handler", "astep", "acall", "task"])
def test_the_soft_limit_cancels_the_coroutine_which_can_clean_up(db, expire, place):
    cleaned = []

    async def hang(claim):
        try:
            if place in ("handler", "astep"):
                await awrite(claim)
            await expire()
        except asyncio.CancelledError:
            cleaned.append(await sync_to_async(sql)("SELECT 1"))
            raise

    async def work(claim):
        if place == "handler":
            await hang(claim)
        elif place == "astep":
            await claim.astep("a", hang, claim)
        elif place == "acall":
            await claim.acall("a", lambda _: hang(claim))
        else:
            cleaned.append(asyncio.create_task(claim.acall("a", lambda _: hang(claim))))
            await asyncio.Event().wait()

    handle = start(work, atomic=place == "handler", retry_backoff=[600])
    drain()
    ended = Attempt.objects.get()
    assert (ended.category, ended.error_type) == ("timeout", "SoftTimeLimitExceeded")
    assert (row(handle).state, written(), cleaned[-1]) == ("pending", [], 1)


def test_a_handler_that_blocks_the_loop_is_named(db, caplog, monkeypatch):
    monkeypatch.setattr(event_loop, "BLOCKED_AFTER", 0.1)

    def logged():
        return [each for each in caplog.records if each.msg == "event_loop_blocked"]

    async def blocks_the_loop():
        wait_until(logged)

    handle = start(blocks_the_loop)
    drain()
    assert logged()[-1].operation_id == str(handle.id)
    assert "blocks_the_loop" in logged()[-1].stack


def test_a_busy_thread_delays_progress_and_cancellation_but_not_the_loop(database, broker):
    is_free, went_on = threading.Event(), []

    @operation("t.busy")
    async def work(claim):
        await awrite(claim)
        busy = asyncio.create_task(sync_to_async(is_free.wait)())
        await asyncio.to_thread(handle.cancel)
        for done in range(1, 1001):
            claim.progress(done)
            claim.check_cancelled()
        went_on.append(True)
        is_free.set()
        await busy

    handle = work.enqueue()
    assert (attempt(handle).state, written(), went_on) == ("cancelled", [], [True]), failures()
    assert row(handle).progress["done"] == 1000


@pytest.mark.quick
def test_check_cancelled_raises_in_the_coroutine(database, broker, monkeypatch):
    monkeypatch.setattr("operations.running.attempts.claim.CHECK_PATIENCE", 60)
    monkeypatch.setattr(awaiting.Errand, "_hurry_until", 0)
    checks = []

    async def work(claim):
        for number in range(3):
            claim.check_cancelled()
            checks.append(number)
            await asyncio.to_thread(handle.cancel)

    handle = start(work)
    assert (attempt(handle).state, checks) == ("cancelled", [0])


def test_await_result_leaves_the_thread_to_others(database, broker):
    good, bad = start(lambda: (1, 2)), start(lambda: None)
    bad.cancel()

    async def caller():
        with pytest.raises(TimeoutError, match="still pending"):
            await good.await_result(timeout=0.02)
        waiters = asyncio.gather(*(good.await_result() for _ in range(3)))
        await asyncio.sleep(0)
        await sync_to_async(drain)()  # on the only thread that the waiters have
        with pytest.raises(OperationFailed, match="cancelled"):
            await bad.await_result()
        return await waiters

    assert async_to_sync(caller)() == [(1, 2)] * 3


def test_await_result_refuses_to_wait_in_the_enqueueing_transaction(db):
    assert connection.in_atomic_block
    with pytest.raises(RuntimeError, match="Commit first"):
        async_to_sync(start(loop_id).await_result)()
