"""Leases in coroutines."""

import asyncio

import pytest

from locks import Lease, LeaseHeld, LeaseLost
from locks.leases import side_thread
from tests.lab.waiting import wait_until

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
