"""The ways in which the tasks of large Django projects end, retry and lock.

The worker has one process, so the local cache serves as their lock server.
"""

import json
from collections import Counter
from functools import partial

from celery.exceptions import Ignore, MaxRetriesExceededError, Retry
from django.core.cache import cache
from django.db import transaction

from tests.differential.service import app, note

NAMES = []
_runs = Counter()


def idiom(**options):
    def declare(function):
        NAMES.append(function.__name__)
        usual = {"bind": True, "max_retries": 1, "default_retry_delay": 0}
        return app.task(name=function.__name__, **usual | options)(function)

    return declare


def is_first_run(task):
    note(f"{task.name} {task.request.retries}")
    _runs[task.name] += 1
    return _runs[task.name] == 1


def call_all():
    for name in NAMES:
        app.tasks[name].apply_async(task_id=name)


def print_results():
    results = {name: app.AsyncResult(name) for name in NAMES}
    seen = {name: [each.state, type(each.result).__name__] for name, each in results.items()}
    print(json.dumps(seen))  # noqa: T201


class LimitedAtStart(app.Task):
    def before_start(self, *_):
        if is_first_run(self):
            self.retry(exc=OSError("too many builds"))


class Unhealthy(BaseException):
    pass


class Monitored(app.Task):
    def __call__(self):
        return self.retry(exc=Unhealthy()) if is_first_run(self) else super().__call__()


class SentOnCommit(app.Task):
    def apply_async(self, *args, **options):
        transaction.on_commit(partial(super().apply_async, *args, **options))


class RetriedElsewhere(app.Task):
    def retry(self, **options):
        return super().retry(queue="retries", **options)


@idiom()
def raises_what_retry_returns(self):
    is_first_run(self)
    raise self.retry(exc=OSError("down"), throw=False)


@idiom(max_retries=0)
def throttles_without_counting(self):
    if is_first_run(self):
        with transaction.atomic():
            self.request.retries -= 1
            self.retry()


@idiom(base=LimitedAtStart)
def retries_before_its_start(self):
    return "built"


@idiom(base=Monitored)
def retries_in_its_call(self):
    return "healthy"


@idiom(base=SentOnCommit, autoretry_for=(OSError,))
def is_sent_on_commit(self):
    if is_first_run(self):
        raise OSError


@idiom(base=RetriedElsewhere, autoretry_for=(Exception,), retry_backoff=True)
def retries_in_another_queue(self):
    is_first_run(self)
    raise OSError


@idiom(max_retries=0)
def raises_a_caught_retry_later(self, rest=None):
    if not is_first_run(self):
        return rest
    try:
        self.retry([["b"]], exc=OSError(), max_retries=1)
    except Retry as retry:
        caught = retry
    raise caught


@idiom(max_retries=None)
def counts_retries_in_an_argument(self, tries=0):
    is_first_run(self)
    raise TimeoutError if tries else self.retry(exc=TimeoutError(), kwargs={"tries": 1})


@idiom()
def returns_after_its_last_retry(self):
    is_first_run(self)
    try:
        self.retry()
    except MaxRetriesExceededError:
        return False


@idiom()
def retries_through_the_current_task(self):
    try:
        if is_first_run(self):
            raise OSError
    except OSError as error:
        app.current_task.retry(exc=error)


def _is_locked():
    cache.add("lock", "another task")
    return not cache.add("lock", "this task")


@idiom()
def retries_while_locked(self):
    is_first_run(self)
    if _is_locked():
        self.retry(exc=BlockingIOError())


@idiom(throws=(BlockingIOError,))
def expects_to_be_locked(self):
    is_first_run(self)
    if _is_locked():
        raise BlockingIOError


@idiom()
def skips_while_locked(self):
    is_first_run(self)
    if _is_locked():
        raise Ignore


@idiom()
def reports_its_failure(self):
    is_first_run(self)
    self.update_state(state="FAILURE", meta={"exc_type": "ValueError", "exc_message": ["bad"]})
    raise Ignore


@idiom()
def marks_itself_as_failed(self):
    is_first_run(self)
    self.backend.mark_as_failure(self.request.id, ValueError("bad"))
    raise Ignore


@idiom()
def returns_after_reporting_a_failure(self):
    is_first_run(self)
    self.update_state(state="FAILURE", meta=ValueError("bad"))


@idiom()
def replaces_itself(self):
    return self.replace(note.s("replacement"))
