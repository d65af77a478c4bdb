"""``sekali_worker --threads`` on each broker."""

import os
import signal

import pytest

from tests.lab.suites import in_ci_on
from tests.operations.engine.pulling.threaded.helpers import at_gate, ended, jobs, labels, start

pytestmark = pytest.mark.slow


@in_ci_on("redis")
@pytest.mark.new_database
@pytest.mark.short_timeouts
def test_a_worker_with_threads_takes_what_it_can_run_and_survives_a_crash(platform, tmp_path):
    start(platform.stack, "--threads", "3", processes=2)
    rows = jobs("calling", 20, gate=(gate := tmp_path / "gate"))
    pids = at_gate(gate, 6)
    assert (len(pids), len(set(pids))) == (6, 1)
    os.kill(pids[0], signal.SIGKILL)
    gate.touch()
    assert {row.state for row in ended(rows)} == {"done"}
    assert labels(rows) == ["after"] * 20 + ["before"] * 20
