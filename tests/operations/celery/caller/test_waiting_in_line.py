"""Greenlets wait in line for a few connections, which says nothing about the database."""

import math
from types import SimpleNamespace

import pytest

from operations.celery.calls import own_connection
from operations.store.database import DatabaseUnavailable

pytestmark = pytest.mark.slow


class Line:
    """Stands for the semaphore of the claims, and for the clock. Each turn comes after 20 s."""

    now = 0

    def acquire(self, timeout):
        self.now += min(timeout, 20)
        return timeout >= 20

    def release(self):
        """Nobody else is in line."""


@pytest.fixture
def claim(monkeypatch):
    """Returns how much of its time limit a call has spent in line."""
    line = Line()
    monkeypatch.setattr(own_connection, "_claims", line)
    monkeypatch.setattr(own_connection, "time", SimpleNamespace(monotonic=lambda: line.now))

    def claim(time_limit, error=None):
        token = own_connection.time_limits.set([line.now + time_limit])
        try:
            with own_connection.borrowed_for_claim(math.inf, is_claimed=False):
                if error:
                    raise error
                return time_limit - own_connection.seconds_left()
        finally:
            own_connection.time_limits.reset(token)

    return claim


def test_a_call_stays_in_line_for_less_than_a_tenth_of_its_time_limit(claim):
    assert claim(300) == 20
    with pytest.raises(own_connection.NoFreeConnection):
        claim(200)


def test_a_long_line_breaks_up_while_claims_fail(claim):
    with pytest.raises(DatabaseUnavailable, match="down"):
        claim(300, DatabaseUnavailable("down"))
    with pytest.raises(own_connection.NoFreeConnection):
        claim(300)
    own_connection.server.note_claim()
    assert claim(300) == 20
