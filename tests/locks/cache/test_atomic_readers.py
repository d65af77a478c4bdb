"""A call reads a function that some ``invalidates`` names."""

import pytest
from asgiref.sync import sync_to_async

from operations import operation
from operations.testing import drain

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "own_kinds")]


def run(kind):
    handle = kind.enqueue()
    drain()
    return handle.wait()


def test_another_kinds_invalidates_leaves_the_cache_in_use(counter):
    @operation("write", invalidates=[counter.get.on()])
    def write() -> int:
        counter.put(value=2)
        return counter.get()

    @operation("read")
    def read() -> int:
        return counter.get()

    assert [run(kind) for kind in (read, read, write, read, read)] == [1, 1, 2, 2, 2]
    assert len(counter.loads) == 3


def test_a_lazy_result_sees_the_calls_own_write(counter):
    @operation("write", invalidates=[counter.get.on()])
    def write():
        counter.put(value=2)
        return map(counter.get, ["a"])

    assert (counter.get(), list(run(write))) == (1, [2])


def test_a_coroutine_sees_its_own_write(counter):
    @operation("write", atomic=False, invalidates=[counter.get.on()])
    async def write() -> int:
        await sync_to_async(counter.put)(value=2)
        return await sync_to_async(counter.get)()

    assert (counter.get(), run(write)) == (1, 2)
