"""What a worker logs about a task that is no operation."""

import pytest
from celery import current_app

from tests.lab.processes import Stack
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_the_end_of_a_housekeeping_task_is_logged_with_its_result(stack: Stack) -> None:
    """Once, and not also by Celery."""
    stack.start(apis=0, dispatchers=0, sandbox=False)
    current_app.send_task("operations.prune")
    worker = stack.workers[0]
    wait_until(lambda: worker.events("task_finished", task="operations.prune"), timeout=20)
    (line,) = [line for line in worker.log_lines() if "operations.prune" in str(line)]
    assert isinstance(line["result"], dict)
