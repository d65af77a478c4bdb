"""The outside worker's application. It writes the name and id of each run to ``$SUITE_RUNS``."""

import os
from pathlib import Path

from celery.signals import task_prerun
from t.integration.tasks import ClassBasedAutoRetryTask

from tests.celery_suite.application import new_app

# As the fixture ``celery_config`` of Celery's tests has it.
_CONFIG = {
    "broker_url": os.environ["TEST_BROKER"],
    "result_backend": os.environ["TEST_BACKEND"],
    "result_extended": True,
    "task_create_missing_queues": False,
}
app = new_app(config=_CONFIG, enable_logging=True, set_as_current=True)
app.set_default()
app.register_task(ClassBasedAutoRetryTask)


@task_prerun.connect
def _note_run(task, task_id, **_):
    if not task.request.is_eager:  # such a run is a function call, without a message
        with Path(os.environ["SUITE_RUNS"]).open("a") as runs:
            runs.write(f"{task.name} {task_id}\n")
