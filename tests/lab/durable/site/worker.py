import os
from pathlib import Path

from celery import bootsteps, signals

from tests.lab.durable.site.tasks import Notes, make_app

notes = Notes(Path.cwd())
app = make_app(os.environ["REDIS_URL"], notes, has_backend="NO_BACKEND" not in os.environ)
app.conf.worker_pool_restarts = True
if "RESULT_URL" in os.environ:
    app.conf.result_backend = os.environ["RESULT_URL"]
if "SPAWN" in os.environ:
    app.conf.worker_pool_start_method = "spawn"
    app.conf.imports = [__name__]


class OwnStep(bootsteps.Step):
    def __init__(self, *_, **__):
        notes.add("worker", "bootstep")


app.steps["worker"].add(OwnStep)


@signals.task_received.connect
@signals.task_revoked.connect
def _note_request(signal, request, **_):
    notes.add(request.id, signal.name)


@signals.task_prerun.connect
@signals.task_failure.connect
def _note_id(signal, task_id, **_):
    notes.add(task_id, signal.name)
