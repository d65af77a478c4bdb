"""``sekali_worker`` while the database accepts connections, and responds to nothing."""

import re

import pytest

from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.celery_command import celery
from tests.operations.engine.pulling.threaded.helpers import (
    OVERDUE,
    at_gate,
    ended,
    jobs,
    labels,
    start,
)

pytestmark = pytest.mark.slow


@pytest.mark.in_ci("processes")
@pytest.mark.parametrize(
    ("processes", "arguments", "at_limit"),
    [(2, (), "database_unavailable"), (1, ("--threads", "6"), "thread_given_up")],
    ids=["processes", "threads"],
)
def test_it_enforces_limits_responds_and_says_why(stack, tmp_path, processes, arguments, at_limit):
    with Proxy(stack.database_url) as wire:
        env = {"DATABASE_URL": wire.url, "WORKER_REMOTE_CONTROL": "1", **OVERDUE}
        worker = start(stack, *arguments, processes=processes, **env)
        stuck = jobs("querying", app="overdue", gate=tmp_path / "stuck")
        at_gate(tmp_path / "stuck", 1)
        late = jobs("computing", app="overdue", gate=(interrupted := tmp_path / "late"))
        at_gate(interrupted, 1)
        wire.black_hole()

        wait_until(interrupted.exists)
        wait_until(lambda: at_limit in worker.output())
        wait_until(lambda: "has not responded" in worker.output())
        node = re.search(r"([\w-]+@\S+) ready\.", worker.output())[1]
        assert "pong" in celery(stack, "inspect", "ping", "--timeout=40", "--destination", node)

        wire.heal()
        assert [row.state for row in ended(stuck | late)] == ["done", "done"]
        assert labels(stuck) == [""]
