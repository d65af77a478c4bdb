"""A block inside another one on the same key."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from django.db import transaction

from locks import Lease, LeaseHeld, LeaseLost, leased, release
from locks.leases import blocks
from locks.leases.held_leases import held_leases

pytestmark = pytest.mark.usefixtures("locks")


@pytest.fixture(autouse=True)
def _no_block_stays_open():
    before = list(blocks._open)
    yield
    assert list(blocks._open) == before


def lease(**options):
    return Lease("a", **{"ttl": 600, "fenced": False} | options)


@leased("a", ttl=600, fenced=False, reentrant=True)
def owner_in_helper(*, lease):
    lease.stop_renewing()
    lease.release()
    return lease.owner


def test_an_inner_block_shares_the_lease_and_leaves_it_held():
    with lease() as outer:
        with lease(reentrant=True) as inner:
            assert inner.owner == owner_in_helper() == outer.owner
            with ThreadPoolExecutor() as pool:
                pool.submit(inner.check).result()
        assert [each.owner for each in held_leases()] == [outer.owner]
    assert held_leases() == []
    with inner:
        assert inner.owner != outer.owner
    assert held_leases() == []


def test_an_object_can_be_nested_in_itself():
    same = lease(reentrant=True)
    with same:
        with same:
            with same:
                pass
            same.release()
        assert len(held_leases()) == 1
    assert held_leases() == []


@pytest.mark.parametrize("is_same_object", [False, True])
def test_without_the_option_the_error_names_this_thread(is_same_object):
    with lease(reentrant=not is_same_object) as outer:
        inner = outer if is_same_object else lease()
        with pytest.raises(LeaseHeld, match=r"this thread.*reentrant=True"), inner:
            pass
        outer.check()


def test_the_log_line_of_a_skip_says_who_holds_the_lease(caplog):
    caplog.set_level("INFO", "locks")
    poll = leased("a", ttl=600, fenced=False, if_held="skip")(lambda: "polled")
    with lease():
        assert poll() is None
    lease().acquire()
    assert poll() is None
    own, foreign = (each.reason for each in caplog.records if each.msg == "leased_work_skipped")
    assert "this thread" in own
    assert "Another owner" in foreign


def test_a_lease_of_another_thread_or_from_acquire_is_not_shared():
    with lease(), ThreadPoolExecutor() as pool, pytest.raises(LeaseHeld, match="Another owner"):
        pool.submit(copy_context().run, owner_in_helper).result()
    lease().acquire()
    with pytest.raises(LeaseHeld, match="Another owner"):
        owner_in_helper()


def test_after_the_outer_block_has_released_it_an_inner_one_takes_its_own():
    with lease() as outer:
        outer.release()
        assert owner_in_helper() != outer.owner
        outer.acquire()
    assert held_leases() == []


def test_a_loss_is_raised_by_the_inner_block_and_keeps_out_the_next():
    told = []
    with pytest.raises(LeaseLost), lease() as outer:
        with pytest.raises(LeaseLost), lease(reentrant=True, on_lost=told.append) as inner:
            release("a", outer.owner)
        assert told == [inner]
        with pytest.raises(LeaseLost):
            owner_in_helper()


def test_an_inner_block_gets_a_fence_that_the_outer_one_lacks(fences):
    with lease(fenced=True) as earlier:
        pass
    with lease() as outer, lease(fenced=True, reentrant=True) as inner:
        assert earlier.fence < inner.fence == outer.fence


@pytest.mark.parametrize("backend", ["valkey", "postgres"])
def test_a_block_shares_only_a_lease_of_its_own_backend(database, backend):
    other = "postgres" if backend == "valkey" else "valkey"
    with lease(backend=backend) as outer:
        with transaction.atomic(), lease(backend=backend, reentrant=True) as inner:
            assert inner.owner == outer.owner
        with lease(backend=other, reentrant=True) as separate:
            assert separate.owner != outer.owner


def test_a_coroutine_shares_its_lease_but_not_with_another_task():
    same = lease(reentrant=True)

    async def enter():
        async with lease(reentrant=True) as inner:
            return inner.owner

    async def main():
        async with same:
            async with same:
                assert await enter() == owner_in_helper() == same.owner
            with pytest.raises(LeaseHeld, match="Another owner"):
                await asyncio.create_task(enter())
            same.check()

    asyncio.run(main())
    assert held_leases() == []
