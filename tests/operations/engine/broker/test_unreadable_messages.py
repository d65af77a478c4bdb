"""Messages in an operation's queue that are no wake-ups."""

import pytest

from operations.models import Attempt, DeadLetter
from tests.lab.bad_messages import KIND, everywhere
from tests.lab.brokers import Platform
from tests.lab.process import members
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.req("B8")
def test_each_is_dropped_and_none_ends_a_worker(platform: Platform) -> None:
    """There are more of them than the worker can hold. They carry no data, so nothing is kept."""
    platform.stack.start(apis=0, sandbox=False)
    worker = platform.stack.workers[0]
    platform.works()
    before = members(worker)
    for message in everywhere():
        platform.send(message)
    wait_until(lambda: platform.count_ready(KIND) == 0)
    platform.works()
    assert (Attempt.objects.count(), DeadLetter.objects.count()) == (2, 0)
    assert members(worker) == before
