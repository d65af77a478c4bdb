"""A task for each way in which a call can end. Each changes a cached value when it begins."""

import os
import signal
import time
from pathlib import Path

from celery import signals
from celery.exceptions import Ignore, Reject

from locks.cache import CacheEntry
from operations import Dependency, NotReady, Refused
from tests.differential.service import OPTIONS, app

ROWS = {}


def runs_of(name: str) -> int:
    return len(list(Path().glob(f"{name}.run*")))


def begin(task):
    """Count this run, and return whether it is the first."""
    earlier = runs_of(task.name)
    Path(f"{task.name}.run{earlier}").touch()
    return not earlier


def die():
    # The pool can't tell which task a child has had, unless it has heard of its start first.
    while not app.control.ping(limit=1):
        pass
    os.kill(os.getpid(), signal.SIGKILL)


RUNS = CacheEntry("runs", key="{name}", load=runs_of, ttl=3600, tolerates=3600, source="files")
COURIER = Dependency("courier", connect_timeout=60, total_timeout=120)


def row(sekali=None, **options):
    def declare(function):
        name = function.__name__
        own = {"invalidates": [RUNS.on(name=name)], **(sekali or {})}
        ROWS[name] = app.task(function, name=name, bind=True, sekali=own, **options)
        return ROWS[name]

    return declare


@signals.task_postrun.connect
def _read_the_cache_once_the_result_is_out(task, **_):
    name = task.name
    if OPTIONS["is_durable"] and name in ROWS and RUNS.get(name=name) != runs_of(name):
        Path(f"{name}.stale").touch()


@app.task(name="link")
def link(*, fails=False):
    if fails:
        raise ValueError


@app.task(name="inner", bind=True)
def inner(self):
    raise self.retry()


@app.task(name="last")
def last():
    """Follows all rows in their queue, and gives the panels about dependencies their data."""
    if OPTIONS["is_durable"]:
        with COURIER.call():
            pass


@row()
def returns(self):
    begin(self)


@row({"atomic": True})
def returns_atomically(self):
    begin(self)


@row()
def raises(self):
    begin(self)
    raise ValueError


@row(throws=(KeyError,))
def raises_as_expected(self):
    begin(self)
    raise KeyError


@row()
def is_refused(self):
    begin(self)
    raise Refused("sold_out", "There are none left.")


@row()
def returns_no_json(self):
    begin(self)
    return object()


@row()
def retries(self):
    if begin(self):
        raise self.retry(countdown=0)


@row(max_retries=1)
def runs_out_of_retries(self):
    begin(self)
    raise self.retry(countdown=0)


@row()
def has_an_inner_retry(self):
    begin(self)
    link.delay()
    inner()


@row()
def is_not_ready(self):
    if begin(self):
        raise NotReady(0.1)


@row()
def ignores(self):
    begin(self)
    raise Ignore


@row()
def reports_a_failure(self):
    begin(self)
    self.update_state(state="FAILURE", meta={"exc_type": "ValueError", "exc_message": []})
    raise Ignore


@row(acks_late=True)
def rejects(self):
    begin(self)
    raise Reject(requeue=False)


@row()
def is_replaced(self):
    begin(self)
    return self.replace(link.si() | link.si())


@row()
def replacement_fails(self):
    begin(self)
    return self.replace(link.si() | link.si(fails=True))


@row()
def replacement_breaks_off(self):
    begin(self)
    return self.replace(link.si(fails=True) | link.si())


@row()
def replacement_waits(self):
    begin(self)
    return self.replace(link.si() | link.si().set(queue="unread"))


@row(ignore_result=True)  # otherwise it would fail as its coroutine is serialized
async def is_async(self):
    begin(self)


@row(time_limit=2)
def times_out(self):
    begin(self)
    time.sleep(3600)


@row({"rerun_lost": True})
def is_lost_once(self):
    if begin(self):
        die()


@row()
def is_lost_for_good(self):
    begin(self)
    die()


@row()
def is_terminated(self):
    begin(self)
    app.control.revoke(self.request.id, terminate=True, signal="SIGKILL")
    time.sleep(3600)


@row(expires=0.001)
def expires(self):
    begin(self)


@row()
def is_cancelled_in_queue(self):
    begin(self)
