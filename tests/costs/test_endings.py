"""The function calls that the end of a coroutine or of a transaction needs."""

import asyncio
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest
from django.db import connection, transaction

from locks.transaction_end import on_end
from operations.running.attempts.abandoned import Work

pytestmark = pytest.mark.slow


@contextmanager
def python_calls():
    """Yield a list that gets an item for each call of a Python function in this thread."""
    calls, before = [], sys.getprofile()
    sys.setprofile(lambda _frame, event, _: event == "call" and calls.append(None))
    try:
        yield calls
    finally:
        sys.setprofile(before)


@pytest.mark.parametrize("count", [20, 500])
def test_each_leftover_of_a_failed_gather_needs_few_calls(count):
    """The ending runs on the shared loop, and so holds up every other async task."""

    async def fail():
        raise ValueError

    async def end():
        work = Work()
        tasks = [asyncio.create_task(asyncio.Event().wait()) for _ in range(count)]
        for task in tasks:
            work.add_task(task)
        with suppress(ValueError):
            await asyncio.gather(fail(), *tasks)
        with python_calls() as calls:
            await work.end()
        assert all(task.cancelled() for task in tasks)
        return len(calls)

    assert count < asyncio.run(end(), debug=False) < 60 * count


def test_a_commit_wraps_none_of_its_functions(database):
    def calls_with(count):
        seen = []
        with ExitStack() as stack, transaction.atomic():
            for _ in range(count):
                on_end(connection, seen.append)
            calls = stack.enter_context(python_calls())
        assert seen == [True] * count
        return len(calls)

    assert calls_with(101) - calls_with(1) < 200
