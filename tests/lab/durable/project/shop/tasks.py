import json
import os
import signal
import time
from pathlib import Path

from celery import shared_task, signals
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from django.contrib.auth.models import Group
from django.db import connection

from shop import app


def note(task, event, *details):
    with Path("events").open("a") as file:
        file.write(json.dumps([task.name, event, task.request.retries, repr(details)]) + "\n")


for name in ("task_prerun", "task_postrun", "task_success", "task_retry", "task_failure"):
    getattr(signals, name).connect(
        lambda sender, name=name, state=None, **_: note(sender, name, state), weak=False
    )


@signals.before_task_publish.connect
def add_header(headers, **_):
    headers["tenant"] = "acme"


class Watched(app.Task):
    def __call__(self, *args, **kwargs):
        note(self, "call", args, kwargs)
        return super().__call__(*args, **kwargs)

    def before_start(self, _id, args, kwargs):
        note(self, "before_start", args, kwargs)

    def on_success(self, value, *_):
        note(self, "on_success", value)

    def on_retry(self, error, *_):
        note(self, "on_retry", error)

    def on_failure(self, error, *_):
        note(self, "on_failure", error)

    def after_return(self, state, *_):
        note(self, "after_return", state)


def task(function):
    return shared_task(base=Watched)(function)


def bound(function):
    return shared_task(base=Watched, bind=True)(function)


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@bound
def context(self):
    request = self.request
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('lock_timeout'), current_setting('statement_timeout')"
        )
        timeouts = cursor.fetchone()
    flags = [request.is_eager, request.called_directly, connection.in_atomic_block]
    return [request.id, request.headers["tenant"], request.headers["own"], flags, timeouts]


@task
def import_rows(names):
    for name in names:
        Group.objects.create(name=name.lower())


@shared_task(
    base=Watched,
    autoretry_for=[OSError],
    retry_kwargs={"max_retries": 2, "countdown": 0.01},
)
def always_down():
    raise OSError("down")


@shared_task(base=Watched, bind=True, max_retries=None)
def count_down(self, left):
    if left:
        raise self.retry(args=[left - 1], countdown=0)
    return self.request.retries


@bound
def gives_up(self):
    raise self.retry(countdown=0, max_retries=1)


@bound
def ignored(self):
    self.update_state(state="SKIPPED", meta={"why": "nothing to do"})
    raise Ignore


@task
def slow():
    time.sleep(1.5)
    return "finished"


@shared_task(base=Watched, soft_time_limit=2)
def interrupted():
    try:
        while True:  # a thread is interrupted only between its calls
            time.sleep(0.01)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@shared_task(base=Watched, bind=True)
def routed(self):
    return self.request.delivery_info["routing_key"]


@task
def double(number):
    return 2 * number


@task
def broken():
    raise KeyError("missing")


@task
def told(_id):
    Group.objects.create(name="told")


@bound
def replaced(self):
    return self.replace(double.s(50))


@shared_task(bind=True, sekali={"rerun_lost": True})
def dies_once(self):
    if not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return self.request.retries
