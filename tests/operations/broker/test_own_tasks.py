"""Celery tasks of the project, which are no operations."""

import pytest

from tests.lab.accepting import accept
from tests.lab.waiting import wait_until
from tests.operations.broker.conftest import Platform

pytestmark = [pytest.mark.release, pytest.mark.new_database]


def test_tasks_of_the_project_run_beside_the_platform(platform: Platform) -> None:
    """With delays, callbacks, chains and chords, if the setting allows Celery's own tasks."""
    platform.stack.env |= {
        "EXTRA_APPS": "tests.lab.scripted,tests.lab.own_tasks",
        "WORKER_BUILTIN_TASKS": "1",
    }
    platform.stack.start(apis=0, sandbox=False)
    start = "from tests.lab.own_tasks.tasks import begin; begin.delay()"
    platform.stack.manage("shell", "--command", start)
    (worker,) = platform.stack.workers

    wanted = {"late", "first", "linked", "chained", "end of the chain", "1", "2", "[1, 2]"}
    accept(script=["dependency", "no such step"])
    wanted |= {"task_retry", "task_failure"}
    wait_until(lambda: wanted <= {str(line["word"]) for line in worker.events("said")}, timeout=20)
    platform.works()
