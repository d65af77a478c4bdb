"""Late acknowledgement, so that a crash loses no job, and no result backend.

On Sekali, the same tasks are durable, and run on the same worker.
"""

import os
from functools import partial

import django
import redis
from celery import Celery
from django.apps import apps
from django.db import transaction

if not apps.models_ready:  # Celery's command line imports this module first.
    django.setup()

from tests.bench.shop import TOOL, work

app = Celery("shop", broker=os.environ["BROKER_URL"])
if TOOL == "sekali":
    from operations.celery import make_durable

    make_durable(app)
app.conf.update(task_ignore_result=True, task_acks_late=True)
# On gevent each job acknowledges by itself, and fails if kombu's ten connections are in use.
app.conf.broker_transport_options = {"max_connections": 100}
app.conf.worker_send_task_events = "BENCH_EVENTS" in os.environ
if "BENCH_POOL" not in os.environ:
    # Otherwise Celery closes the database connection after each task.
    app.conf["CELERY_DB_REUSE_MAX"] = 10**9
_locks = redis.Redis.from_url(os.environ["LOCKS_URL"])


def locked(number):
    with _locks.lock(f"order:{number}", timeout=30, blocking_timeout=1):
        work.purchase(number)


JOBS = {job.__name__: app.task(job) for job in (work.purchase, work.noop, work.waiting, locked)}


def send(job, number):
    if TOOL == "sekali":
        JOBS[job].delay(number)
    else:
        transaction.on_commit(partial(JOBS[job].delay, number))
