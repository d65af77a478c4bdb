"""Celery in three set-ups.

- Tuned: it keeps its connections, acknowledges late so that a crash loses no job, and stores no
  result.
- As installed (``$BENCH_AS_INSTALLED``): the defaults, with which it connects for every task.
- With django-celery-results (``$BENCH_RESULTS``): tuned, but it keeps a history, as Sekali does.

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

from tests.bench.shop import BATCH, TOOL, work

app = Celery("shop", broker=os.environ["BROKER_URL"])
if TOOL == "sekali":
    from operations.celery import make_durable

    make_durable(app, keep_arguments="BENCH_KEEP_ARGUMENTS" in os.environ)
app.conf.worker_send_task_events = "BENCH_EVENTS" in os.environ
if "BENCH_AS_INSTALLED" not in os.environ:
    app.conf.update(task_ignore_result=True, task_acks_late=True)
    # On gevent each job acknowledges by itself, and fails if kombu's ten connections are in use.
    app.conf.broker_transport_options = {"max_connections": 100}
    if "BENCH_POOL" not in os.environ:
        # Otherwise Celery closes the database connection after each task.
        app.conf["CELERY_DB_REUSE_MAX"] = 10**9
if "BENCH_RESULTS" in os.environ:
    app.conf.update(result_backend="django-db", task_ignore_result=False)
_locks = redis.Redis.from_url(os.environ["LOCKS_URL"])


def locked(number):
    with _locks.lock(f"order:{number}", timeout=30, blocking_timeout=1):
        work.purchase(number)


def record_all(requests):
    work.record_all([request.args[0] for request in requests])


_FUNCTIONS = (work.purchase, work.noop, work.waiting, work.record, work.collect, locked)
JOBS = {job.__name__: app.task(job) for job in (*_FUNCTIONS, work.awaiting, work.wrapping)}
MORE_TASKS = [
    app.task(work.noop, name=f"more_{number}")
    for number in range(int(os.environ.get("BENCH_TASKS", "0")))
]
if "BENCH_BATCHES" in os.environ:
    from celery_batches import Batches

    app.conf.worker_prefetch_multiplier = 2 * BATCH  # or no batch would fill
    JOBS["record"] = app.task(record_all, base=Batches, flush_every=BATCH, flush_interval=1)


def send(job, number):
    if TOOL == "sekali":
        JOBS[job].delay(number)
    else:
        transaction.on_commit(partial(JOBS[job].delay, number))
