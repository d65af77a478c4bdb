"""``wait`` also covers a lease server that is silent for a moment."""

import pytest

from locks import LeaseUnavailable
from locks.leases.backends.valkey.server import Server
from tests.lab.waiting import PATIENCE
from tests.locks.leases.holding import acquire

pytestmark = [
    pytest.mark.slow,
    pytest.mark.production_timeouts,
]


@pytest.fixture
def stalled(locks, monkeypatch):
    """The server goes on once three requests have timed out."""
    errors, describe = [], Server._unavailable

    def count(server, error):
        errors.append(error)
        if len(errors) == 3:
            locks.cont()
        return describe(server, error)

    monkeypatch.setattr(Server, "_unavailable", count)
    locks.stop()
    yield
    locks.cont()


def test_a_caller_that_may_wait_gets_its_lease(stalled):
    assert acquire(PATIENCE)


@pytest.mark.parametrize("wait", [0, 0.1])
def test_any_other_caller_gets_the_error(stalled, wait):
    with pytest.raises(LeaseUnavailable):
        acquire(wait)
