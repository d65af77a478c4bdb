import ctypes
import os
import time

from celery import group, shared_task
from celery.exceptions import Reject, SoftTimeLimitExceeded
from django.db import connection
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from shop.notes import is_first_time, note, wait_at


@receiver(connection_created)
def limit_statements(connection, **_):
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '77s'")


@shared_task
def echo(value):
    return value


@shared_task
def add(*numbers):
    return sum(numbers)


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def routed():
    return routed.request.delivery_info["routing_key"]


@shared_task
def statement_timeout():
    with connection.cursor() as cursor:
        cursor.execute("SHOW statement_timeout")
        return cursor.fetchone()[0]


@shared_task(bind=True)
def context(self):
    request, session = self.request, [statement_timeout.run(), connection.in_atomic_block]
    named = ("id", "root_id", "hostname", "retries", "timelimit", "delivery_info", "own")
    return [[request.get(name) for name in named], request.properties["app_id"], session]


@shared_task
def broken():
    raise ValueError("broken")


@shared_task
def told(request, error, _traceback):
    note("told", request.id, type(error).__name__)


@shared_task(bind=True, autoretry_for=[OSError], max_retries=2, default_retry_delay=0.1)
def flaky(self, failures):
    if self.request.retries < failures:
        raise OSError("down")
    return self.request.retries


@shared_task(bind=True, max_retries=None)
def never_ready(self):
    raise self.retry(countdown=0.5)


@shared_task(bind=True, acks_late=True)
def requeued(self):
    if is_first_time("requeued"):
        raise Reject(requeue=True)
    return self.request.delivery_info["redelivered"]


@shared_task(bind=True)
def replaced(self):
    return self.replace(group(add.s(1, 2), add.s(3, 4)))


@shared_task
def parent():
    return add.apply_async([1], task_id="child").id


@shared_task(bind=True)
def progress(self):
    wait_at("listening")
    self.update_state(state="PROGRESS", meta={"done": 1})
    return "finished"


@shared_task(ignore_result=True)
def unheard():
    return "never stored"


@shared_task
def endless(name):
    try:
        note("began", name)
        while True:
            time.sleep(0.1)
    except SoftTimeLimitExceeded:
        return "interrupted"


@shared_task(bind=True, max_retries=None)
def work(self, name, *, gate=None, seconds=0, hold_gil=0, retries=0):
    """A piece of work for the failure lab. Each retry has a name of its own in the notes."""
    run = f"{name}/{self.request.retries}" if self.request.retries else name
    note("start", run, os.getpid())
    if gate:
        wait_at(gate)
    time.sleep(seconds)
    if hold_gil:
        ctypes.PyDLL(None).sleep(hold_gil)  # unlike CDLL, it keeps the interpreter's lock
    note("end", run, os.getpid())
    if self.request.retries < retries:
        raise self.retry(countdown=0.5)
    return name


@shared_task
def gather(results, name):
    note("start", name, os.getpid())
    note("end", name, os.getpid())
    return results
