"""Late acknowledgement, so that a crash loses no job, and no result backend."""

import os
from functools import cache, partial

import django
import psycopg
import redis
from celery import Celery
from django.apps import apps
from django.db import transaction

if not apps.models_ready:  # Celery's command line imports this module first.
    django.setup()

from tests.bench.shop import CUSTOMERS, work

app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.update(task_ignore_result=True, task_acks_late=True)
# Otherwise Celery closes the database connection after each task.
app.conf["CELERY_DB_REUSE_MAX"] = 10**9
_locks = redis.Redis.from_url(os.environ["LOCKS_URL"])


def locked(number):
    with _locks.lock(f"order:{number}", timeout=30, blocking_timeout=1):
        work.purchase(number)


@cache
def _cursor():
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True).cursor()


def tracked(number):
    """The least that a task with a row can do: two prepared updates, of which one is durable."""
    update = "UPDATE shop_order SET status = %s WHERE id = %s"
    claim = f"{update} RETURNING set_config('synchronous_commit', 'off', true)"
    _cursor().execute(claim, ["running", 1 + number % CUSTOMERS], prepare=True)
    work.noop(number)
    _cursor().execute(update, ["done", 1 + number % CUSTOMERS], prepare=True)


JOBS = {job.__name__: app.task(job) for job in (work.purchase, work.noop, locked, tracked)}


def send(job, number):
    transaction.on_commit(partial(JOBS[job].delay, number))
