"""Nothing is left behind in processes that live on."""

from contextlib import ExitStack

import pytest

from operations.engine.broker import get_broker
from operations.models import Operation
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.usage import MEGABYTE, Usage
from tests.lab.waiting import wait_until
from tests.lab.wires import wires_of
from tests.operations.api.client import Client, new_client

pytestmark = [pytest.mark.release, pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100)]

#: How often the connections to each server break.
BREAKS = 10
#: A connection may just be opening or closing when it is counted.
TOLERATED = 3


def work(api: Client, count: int) -> None:
    """Have so many operations done, half of them with a lease."""
    for number in range(count):
        assert api.post(body={"on": "r" * (number % 2)}).status_code == 202
    wait_until(lambda: not Operation.objects.exclude(state="done").exists(), timeout=40)


def test_descriptors_threads_and_sessions_stay_as_they_are(stack: Stack) -> None:
    """Over hundreds of operations, while the connections to all servers break many times."""
    with ExitStack() as opened:
        wires = wires_of(stack, opened)
        stack.env.update({name: wire.url for name, wire in wires.items()})
        stack.start(sandbox=False)
        usage = Usage(stack)
        api = opened.enter_context(new_client(stack.api_url))
        work(api, 100)
        usage.sample()
        for _ in range(BREAKS):
            for wire in wires.values():
                wire.reset_all()
            work(api, 10)
        work(api, 100)
        usage.sample()
    grown = {
        name: (first, last)
        for name, ((_, first), (_, last)) in usage.series().items()
        if name.endswith(("descriptors", "threads", "sessions")) and last > first + TOLERATED
    }
    assert not grown


def test_duplicates_and_retries_leave_no_memory_behind(stack: Stack) -> None:
    """Each of them ends in an exception, whose traceback must not stay."""
    stack.start(apis=0, workers=0, sandbox=False)
    (child,) = stack.add_worker(concurrency=1).children()

    def work(count: int) -> float:
        """Make so many retries and duplicates; return the memory of the child in MB."""
        ids = [accept(script=["listed", "ok"]) for _ in range(count)]
        done = Operation.objects.filter(pk__in=ids, state="done")
        wait_until(lambda: done.count() == count, timeout=40)
        get_broker().publish([Envelope(id, "scripted.local") for id in ids])
        last = accept()
        wait_until(lambda: Operation.objects.get(pk=last).state == "done", timeout=40)
        return child.memory_info().rss / MEGABYTE

    first = work(20)
    assert work(200) - first < 20
