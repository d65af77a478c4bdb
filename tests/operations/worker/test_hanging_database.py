"""``sekali_worker`` while the database accepts connections, and responds to nothing."""

import re

import pytest

from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.operations.worker.celery_command import celery
from tests.operations.worker.threaded.helpers import OVERDUE, at_gate, ended, jobs, labels, start

pytestmark = pytest.mark.slow


@pytest.mark.in_ci("processes")
@pytest.mark.parametrize(
    ("processes", "arguments", "at_limit"),
    [(2, (), "Hard time limit"), (1, ("--threads", "4"), "thread_given_up")],
    ids=["processes", "threads"],
)
def test_it_enforces_limits_responds_and_says_why(stack, tmp_path, processes, arguments, at_limit):
    with Proxy(stack.database_url) as wire:
        worker = start(stack, *arguments, processes=processes, DATABASE_URL=wire.url, **OVERDUE)
        stuck = jobs("querying", app="overdue", gate=tmp_path / "stuck")
        at_gate(tmp_path / "stuck", 1)
        late = jobs("computing", app="overdue", gate=(interrupted := tmp_path / "late"))
        at_gate(interrupted, 1)
        wire.black_hole()

        wait_until(interrupted.exists)
        wait_until(lambda: at_limit in worker.output())
        wait_until(lambda: "has not responded" in worker.output())
        # A process with a stuck thread is replaced, and its successor must start all the same.
        wait_until(lambda: worker.output().count("ready.") >= (2 if arguments else 1))
        node = re.search(r"([\w-]+@\S+) ready\.", worker.output())[1]
        assert "pong" in celery(stack, "inspect", "ping", "--timeout=40", "--destination", node)

        wire.heal()
        assert [row.state for row in ended(stuck | late)] == ["done", "done"]
        assert labels(stuck) == [""]
