"""The project's Celery application and its tasks.

A job waits while the file ``hold`` exists, so that a drill decides when it returns.
"""

import time
import uuid
from pathlib import Path

from celery import Celery, current_task
from django.conf import settings

from locks import leased
from operations.celery import make_durable
from tests.failure_lab.truth.journal import Journal

app = Celery("shop", broker=settings.SEKALI_REDIS_URL, backend=settings.SEKALI_REDIS_URL)
make_durable(app, rerun_lost=True)
journal = Journal(Path.cwd())


def work(job, seconds):
    from django.contrib.auth.models import Group

    run = uuid.uuid4().hex
    journal.start(run, job, current_task.request.id)
    time.sleep(seconds)
    while Path("hold").exists():
        time.sleep(0.05)
    if job.endswith("broken") and not Path("corrected").exists():
        journal.end(run, "raised")
        raise ValueError("It has a bug.")
    Group.objects.create(name=run)
    journal.end(run, "returned")
    return job


work_with_lease = leased("job:{job}", ttl=30)(work)
plain = app.task(name="plain")(work)
atomic = app.task(name="atomic", sekali={"atomic": True})(work)
plain_leased = app.task(name="leased")(work_with_lease)
atomic_leased = app.task(name="atomic_leased", sekali={"atomic": True})(work_with_lease)
