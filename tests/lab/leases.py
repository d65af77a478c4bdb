"""Ages leases, and puts a proxy before their server."""

from collections.abc import Iterator
from datetime import timedelta

import pytest
from pytest_django import Settings

from locks.leases import boot_clock, renewal
from locks.leases.backends import postgres_session
from locks.leases.retry import retry_once
from sekali.conf import conf
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer


@pytest.fixture
def proxy(locks: ValkeyServer, settings: Settings) -> Iterator[Proxy]:
    """The lease server is reached through it."""
    with Proxy(locks.url) as proxy:
        settings.SEKALI_LOCKS_URL = proxy.url
        yield proxy


@pytest.fixture
def pass_time(locks, monkeypatch):
    """``pass_time(30)`` ages all leases by 30 seconds, for their holders and in their store."""
    real, passed = boot_clock.now, 0.0
    monkeypatch.setattr(boot_clock, "now", lambda: real() + passed)

    def pass_time(seconds):
        nonlocal passed
        passed += seconds
        if conf.LOCKS_BACKEND == "postgres":
            earlier = "UPDATE locks_lease SET expires_at = expires_at - %(by)s"
            retry_once(lambda: postgres_session.run(earlier, {"by": timedelta(seconds=seconds)}))
        with locks.client() as client:
            for key in client.keys("locks:lease:*"):
                client.pexpire(key, client.pttl(key) - round(seconds * 1000))

    yield pass_time
    passed = 0.0
    wake_the_renewal_thread()


def wake_the_renewal_thread():
    """It sleeps in real time, until the next lease that it knew of is due."""
    with renewal._thread._changed:
        renewal._thread._changed.notify()
