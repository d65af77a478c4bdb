"""The statements with which tests stand in for the dispatcher."""

import pytest

from operations.store import simulation
from tests.lab.accepting import backlog
from tests.lab.threads import together

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def test_threads_that_send_the_same_calls_do_not_deadlock():
    backlog(200)

    def send(_):
        return {len(simulation.send_due(["scripted.local"], [])) for _ in range(15)}

    assert together(4, send) == [{200}] * 4
