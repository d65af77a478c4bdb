"""Celery's ``pool_restart`` gives a running worker further tasks."""

import pytest

from tests.lab.durable.applications import SITE
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow


def test_a_delayed_call_of_a_task_that_pool_restart_has_imported_runs(site):
    site.worker("-P solo")  # a prefork child would be replaced only after its next task
    with site.app() as app:

        @app.task(name="later", shared=False)
        def later():
            """Only the worker has the body."""

        modules = [f"{SITE}.later_tasks"]
        assert app.control.pool_restart(modules, reply=True, timeout=PATIENCE, limit=1)
        assert later.apply_async(countdown=2).get(timeout=PATIENCE) == "reminded"
