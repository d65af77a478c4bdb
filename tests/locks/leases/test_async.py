"""Leases in coroutines."""

import asyncio
import threading
from unittest.mock import AsyncMock

import pytest
from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIHandler
from django.urls import path

from locks import Lease, LeaseHeld, LeaseLost
from locks.leases import side_thread
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.usefixtures("store")


def is_free(key):
    lease = Lease(key, ttl=60)
    return lease.acquire() and lease.release()


def test_a_plain_block_also_gets_a_fence_from_the_database(locks):
    async def work():
        with Lease("a", ttl=60) as lease:
            return lease.fence

    locks.flush()  # so that the next fence needs a new block
    assert asyncio.run(work()) > 0
    assert is_free("a")


def test_tasks_take_turns_while_the_loop_goes_on():
    inside, fences = [], []

    async def work():
        async with Lease("a", ttl=60, wait=120) as lease:
            inside.append(lease)
            await asyncio.sleep(0.01)
            lease.check()
            assert inside == [lease]
            fences.append(inside.pop().fence)

    async def main():
        await asyncio.gather(*(work() for _ in range(4)))

    asyncio.run(main())
    assert (len(fences), fences) == (4, sorted(set(fences)))
    assert is_free("a")


def test_a_held_and_a_lost_lease_raise(pass_time):
    async def main():
        async with Lease("a", ttl=60):
            with pytest.raises(LeaseHeld):
                async with Lease("a", ttl=60):
                    pass
            await asyncio.wrap_future(side_thread.start(lambda: pass_time(61)))

    with pytest.raises(LeaseLost):
        asyncio.run(main())


def test_a_task_that_is_cancelled_while_it_waits_keeps_no_lease():
    waiter = Lease("a", ttl=600, wait=120)

    async def main():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01), waiter:
                pass

    with Lease("a", ttl=600):
        asyncio.run(main())
    wait_until(lambda: waiter.fence and not waiter.held)
    assert is_free("a")


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_dropped_request_keeps_its_lease_while_its_plain_function_runs(
    settings, monkeypatch, is_guarded
):
    has_begun, has_ended, seen = threading.Event(), threading.Event(), []

    def check_out():
        has_begun.set()
        has_ended.wait(0.3 if is_guarded else PATIENCE)
        seen.append(is_free("a"))

    async def view(_request):
        try:
            async with Lease("a", ttl=600):
                await sync_to_async(check_out)()
        finally:
            has_ended.set()

    async def drop_request():
        events = asyncio.Queue()
        events.put_nowait({"type": "http.request"})
        scope = {
            "type": "http",
            "method": "GET",
            "path": "/",
            "headers": [(b"host", b"testserver")],
        }
        request = asyncio.create_task(ASGIHandler()(scope, events.get, AsyncMock()))
        await asyncio.to_thread(has_begun.wait, PATIENCE)
        events.put_nowait({"type": "http.disconnect"})
        await request

    if not is_guarded:
        monkeypatch.setattr("locks.leases.lease.sync_to_async", lambda _: AsyncMock())
    settings.ROOT_URLCONF, settings.MIDDLEWARE = (path("", view),), []
    asyncio.run(drop_request())
    assert wait_until(lambda: seen) == [not is_guarded]
    assert is_free("a")
