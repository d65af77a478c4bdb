"""``astep``, ``acall``, ``asleep``, ``await_for`` and ``amap``, alone and at the same time."""

import asyncio
import threading
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest
from asgiref.sync import sync_to_async

from operations import DependencyError, operation
from operations.models import Step
from operations.testing import drain
from tests.operations.running.attempts.running import failures, row, write, written
from tests.operations.running.attempts.step_handlers import start

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]

awrite = sync_to_async(write)


@pytest.mark.parametrize("crash", [False, True])
def test_a_whole_workflow_takes_effect_once(crash):
    keys, threads = [], set()

    @operation("t.child")
    async def child(claim, n: int) -> Decimal:
        return Decimal(await awrite(claim, str(n)))

    async def post(key):
        keys.append(key)
        return Decimal(7)

    async def nothing_yet():
        return None

    async def fulfil(claim):
        await claim.astep("plain", write, claim, label="plain")
        await claim.astep("async", awrite, claim, label="async")
        await claim.astep("lambda", lambda: awrite(claim, "lambda"))
        price = await claim.acall("post", lambda key: post(key))  # noqa: PLW0108
        await claim.acall("blocking", lambda _: threads.add(threading.current_thread()))
        await claim.asleep("cool-off", timedelta(hours=1))
        approval = await claim.await_for("approval", detail={"ask": "ops"}, poll=nothing_yet)
        parcels = await claim.amap("pack", child, ({"n": n} for n in range(2)))
        claim.progress(3, 4, "packed")
        return [price * 2, approval, [parcel.result * 2 for parcel in parcels]]

    handle = start(fulfil)
    drain(crash=crash)
    assert row(handle).waiting["name"] == "cool-off", failures()
    drain(skip_waits=True, crash=crash)
    assert row(handle).waiting["detail"] == {"ask": "ops"}
    handle.signal("approval", "yes")
    drain(crash=crash)
    assert (row(handle).result, row(handle).progress["done"]) == (["14", "yes", ["0", "2"]], 3)
    assert written() == ["plain", "async", "lambda", "0", "1"]
    assert (keys, threads) == (keys[:1] * (2 if crash else 1), {threading.current_thread()})


def pay(claim, how, name, errors):
    async def charge(*_):
        if how == "astep":
            await awrite(claim, name)
        if errors:
            raise errors.pop(0)
        return name if how == "astep" else await awrite(claim, name)

    if how == "await_for":
        return claim.await_for(name, poll=charge)
    return getattr(claim, how)(name, charge)


@pytest.mark.parametrize("how", ["astep", "acall", "await_for"])
def test_every_later_run_takes_the_fallback(how):
    errors = [ConnectionError()]

    async def work(claim):
        try:
            paid = await pay(claim, how, "card", errors)
        except ConnectionError:
            paid = await pay(claim, how, "debit", [])
        await claim.asleep("pause", 60)
        return paid

    handle = start(work)
    drain(skip_waits=True)
    assert (row(handle).result, written()) == ("debit", ["debit"]), failures()


@pytest.mark.parametrize("how", ["astep", "acall"])
def test_a_stored_error_that_ends_the_attempt_is_retried(how):
    errors = [TimeoutError()]

    async def work(claim):
        try:
            return await pay(claim, how, "card", errors)
        except TimeoutError:
            await claim.asleep("pause", 60)
            raise

    handle = start(work)
    drain(skip_waits=True)
    assert (row(handle).result, written()) == ("card", ["card"]), failures()


@dataclass
class Parcel:
    weight: int


async def weigh(*_) -> Parcel:
    return Parcel(2)


def weigh_later(*_) -> Awaitable[Parcel]:
    return weigh()


@pytest.mark.parametrize("function", [weigh, weigh_later])
@pytest.mark.parametrize("how", ["astep", "acall"])
def test_the_annotation_finds_a_class_that_has_moved(how, function, monkeypatch):
    async def work(claim):
        parcel = await getattr(claim, how)("weigh", function)
        await claim.asleep("pause", 60)
        return parcel.weight

    handle = start(work)
    drain()
    monkeypatch.delitem(globals(), "Parcel")
    drain(skip_waits=True)
    assert row(handle).result == 2, failures()


def test_a_swallowed_suspension_or_cancellation_still_ends_the_run():
    resumed = []

    def cancel_if_resumed():
        if resumed:
            handle.cancel()

    async def work(claim):
        with suppress(BaseException):
            await claim.asleep("pause", 60)
        with suppress(BaseException):
            await sync_to_async(cancel_if_resumed)()
            await claim.astep("a", write, claim)

    handle = start(work)
    drain()
    assert row(handle).waiting["name"] == "pause"
    resumed.append(True)
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("cancelled", [])


@pytest.mark.parametrize("crash", [False, True])
def test_gathered_calls_overlap_and_gathered_steps_take_turns(crash):
    async def work(claim):
        b_began = asyncio.Event()

        async def post(name):
            if name == "b":
                b_began.set()
            elif not await sync_to_async(Step.objects.filter(name="b-post").exists)():
                await b_began.wait()
            return name

        async def book(name):
            before = await sync_to_async(written)()
            await asyncio.sleep(0.01)
            assert await sync_to_async(written)() == before
            return await awrite(claim, name)

        async def branch(name):
            await claim.acall(f"{name}-post", lambda _: post(name))
            return await claim.astep(f"{name}-book", book, name)

        return await asyncio.gather(branch("a"), branch("b"))

    handle = start(work)
    drain(crash=crash)
    assert (row(handle).result, sorted(written())) == (["a", "b"], ["a", "b"]), failures()


def test_a_call_in_flight_is_stored_although_another_one_fails():
    calls, failed = [], asyncio.Event()

    async def slow(_key):
        calls.append("slow")
        await failed.wait()
        await asyncio.sleep(0.01)

    async def flaky(_key):
        calls.append("flaky")
        if not failed.is_set():
            raise DependencyError("down")

    async def work(claim):
        try:
            await asyncio.gather(claim.acall("slow", slow), claim.acall("flaky", flaky))
        finally:
            failed.set()

    handle = start(work)
    drain(skip_waits=True)
    assert (row(handle).state, calls) == ("done", ["slow", "flaky", "flaky"])


async def hang(*_):
    await asyncio.Event().wait()


def test_a_timeout_inside_the_function_is_a_caught_error():
    calls = []

    async def post(_key):
        calls.append(1)
        async with asyncio.timeout(0):
            await hang()

    async def work(claim):
        with suppress(TimeoutError):
            await claim.acall("post", post)
        await claim.asleep("pause", 60)

    handle = start(work)
    drain(skip_waits=True)
    assert (row(handle).state, calls) == ("done", [1])


@pytest.mark.parametrize("then", ["card", "debit"])
@pytest.mark.parametrize("how", ["acall", "astep", "plain astep"])
def test_after_a_timeout_around_a_step_only_that_step_may_follow(how, then):
    timed_out = threading.Event()

    async def work(claim):
        loop = asyncio.get_running_loop()

        async def charge(*_):
            if how == "astep":
                await awrite(claim, "lost")
            limit.reschedule(0)
            try:
                await hang()
            finally:
                await asyncio.sleep(0.05)  # the step's transaction is open as the handler goes on

        def block():
            write(claim, "lost")
            loop.call_soon_threadsafe(limit.reschedule, 0)
            timed_out.wait()

        method = claim.acall if how == "acall" else claim.astep
        try:
            async with asyncio.timeout(None) as limit:
                await method("card", block if how == "plain astep" else charge)
        except TimeoutError:
            timed_out.set()
            await method(then, lambda *_: write(claim, then))

    handle = start(work, retry_backoff=[600])
    drain(raise_errors=False)
    if then == "card":
        assert (row(handle).state, written()) == ("done", ["card"]), failures()
    else:
        assert "Put the time-out inside" in failures()[0][1]
        assert (written(), Step.objects.count()) == ([], 0)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda claim: claim.step("a", int), "Await claim.astep()"),
        (lambda claim: claim.sleep("a", 1), "asleep()"),
        (lambda claim: claim.fenced().__enter__(), "Await claim.astep()"),
        (lambda claim: claim.acall([], str), "A name needs"),
        (lambda claim: claim.astep("a", claim.acall, "b", str), "inside a transaction"),
        (lambda claim: asyncio.gather(claim.acall("a", str), claim.acall("a", str)), "used twice"),
        (lambda claim: asyncio.gather(claim.asleep("a", 9), claim.await_for("b")), "overlap"),
        (lambda claim: asyncio.to_thread(asyncio.run, claim.astep("a", int)), "async def handler"),
    ],
)
def test_mistakes_are_explained(mistake, message):
    async def work(claim):
        await mistake(claim)

    start(work)
    drain(raise_errors=False)
    assert message in failures()[0][1]


def test_a_write_beside_a_failing_step_is_not_rolled_back_with_it():
    """With asgiref before 3.9, the write ran inside the step's transaction."""

    async def work(claim):
        began = asyncio.Event()

        async def fail():
            began.set()
            await asyncio.sleep(0.05)
            raise ConnectionError

        async def write_meanwhile():
            await began.wait()
            await awrite(claim, "beside")

        await asyncio.gather(claim.astep("fail", fail), write_meanwhile(), return_exceptions=True)

    handle = start(work)
    drain()
    assert (row(handle).state, written()) == ("done", ["beside"]), failures()
