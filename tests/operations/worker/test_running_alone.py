"""The last try of an operation that may have killed a process with threads."""

import pytest

from operations import operation
from operations.attempts import soft_time_limit
from operations.worker.threads.attempts import Alone
from tests.operations.attempts.running import row
from tests.operations.states.steps import pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

YEAR = 365 * 86_400


def test_its_time_counts_from_its_own_start(monkeypatch):
    """Its process is a fork of the supervisor, and has a timer that began with that one."""
    job = operation("t.suspect")(lambda: soft_time_limit.timer().elapsed < YEAR)
    handle = job.enqueue()
    claimed = pull("t.suspect")
    timer = soft_time_limit.timer()
    monkeypatch.setattr(timer, "_clock", (timer.began - YEAR, None))
    Alone("alone", claimed).execute(handle.id, job.kind, None)
    assert row(handle).result is True
