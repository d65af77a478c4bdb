"""The master of broker, leases and cache fails, and its replica takes over."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from django.conf import LazySettings

from locks import Lease, LeaseLost, LeaseUnavailable
from tests.failover.load import QUICK_RESCUE, Load
from tests.lab.processes import Stack
from tests.lab.sentinels import Sentinels
from tests.lab.services import Lab
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, QUICK_RESCUE, pytest.mark.new_database]


@pytest.fixture
def sentinels(lab: Lab) -> Iterator[Sentinels]:
    with Sentinels(lab) as sentinels:
        yield sentinels


@contextmanager
def fences() -> Iterator[list[int]]:
    """Take a lease again and again during the context; the fence of each."""
    taken: list[int] = []
    over = threading.Event()

    def take() -> None:
        while not over.wait(0.05):
            with suppress(LeaseUnavailable, LeaseLost), Lease("failover", ttl=2, wait=2) as lease:
                taken.append(lease.fence)

    thread = threading.Thread(target=take, daemon=True)
    thread.start()
    try:
        yield taken
    finally:
        over.set()
        thread.join(PATIENCE)


def test_the_master_fails(
    lab: Lab, database: str, sentinels: Sentinels, settings: LazySettings
) -> None:
    """The replica may lack the last messages and leases. Nothing is lost, done twice or done at
    the same time on one resource, and fences go on above the last one."""
    settings.SEKALI_LOCKS_URL = sentinels.url(1)
    with Stack(
        lab,
        database,
        broker_url=sentinels.url(0),
        locks_url=sentinels.url(1),
        cache_url=sentinels.url(2),
        name="sentinels",
    ) as stack:
        stack.start(workers=2, dispatchers=2, sandbox=False)
        with Load(stack.api_url, resources=20) as load, fences() as taken:
            load.goes_on()
            # The host of the master has a sentinel, too.
            sentinels.servers[0].kill()
            sentinels.sentinels[0].kill()
            before = len(taken)
            load.goes_on()
            wait_until(lambda: len(taken) > before + 10, timeout=20)
            # It returns as a replica.
            sentinels.sentinels[0].start()
            sentinels.servers[0].start()
            load.goes_on()
        # A lease that was not released blocks its resource until it expires.
        load.check(timeout=60)
        assert taken == sorted(set(taken))
