"""Fixtures for the tests of leases, of the cache and of the admin pages."""

from collections.abc import Iterator

import pytest

from locks.cache import counters as cache_counters
from locks.leases import counters, forced_release, this_thread
from locks.leases.forced_release import Guard
from tests.lab.spare_servers import spare

__all__ = ["spare"]


@pytest.fixture(autouse=True)
def _no_unsent_counts() -> None:
    """Counts of earlier tests would add requests, or make one so long that it arrives in parts."""
    counters.unsent.take()
    cache_counters._unsent.take()


@pytest.fixture(autouse=True)
def _forget_unreleased_leases() -> Iterator[None]:
    """A later test's helper would not wait for a key that this thread still seems to hold."""
    yield
    vars(this_thread._thread).clear()


@pytest.fixture(autouse=True)
def guards(monkeypatch: pytest.MonkeyPatch) -> list[Guard]:
    """The guards of forced releases: only those that the test adds."""
    guards: list[Guard] = []
    monkeypatch.setattr(forced_release, "_guards", guards)
    return guards
