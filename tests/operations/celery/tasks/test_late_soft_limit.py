"""Celery's soft time limit expires at each place after a task has ended."""

import contextvars
import signal
import sys
import threading
from contextlib import contextmanager

import pytest
from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler
from celery.app import trace
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connections

from locks.leases import jobs
from operations.celery.child import soft_limit
from operations.models import DeadLetter
from operations.running.attempts import heartbeat
from tests.operations.celery.tasks.prefork_child import child, ended

pytestmark = pytest.mark.slow

__all__ = ["child"]

EVENTS, TOOL = sys.monitoring.events, 3


@pytest.fixture(autouse=True)
def _billiards_handler():
    usual = signal.signal(SIG_SOFT_TIMEOUT, soft_timeout_sighandler)
    yield
    signal.signal(SIG_SOFT_TIMEOUT, usual)


def expire():
    signal.raise_signal(SIG_SOFT_TIMEOUT)


@contextmanager
def expiring_after_the_tracer(only_in=None):
    """Send the signal at each function entry from the tracer's return to that of its wrapper."""
    thread, places, is_armed = threading.get_ident(), [], False

    def on_return(code, *_):
        nonlocal is_armed
        if code.co_name == "trace_task" and code.co_filename == trace.__file__:
            is_armed = True
        elif code.co_qualname == "_Tracer.__call__":
            is_armed = False

    def on_entry(code, _):
        nonlocal is_armed
        if is_armed and threading.get_ident() == thread and only_in in (None, code.co_name):
            places.append(code.co_qualname)
            is_armed = only_in is None
            expire()

    sys.monitoring.use_tool_id(TOOL, "soft time limit")
    sys.monitoring.register_callback(TOOL, EVENTS.PY_RETURN, on_return)
    for event in (EVENTS.PY_START, EVENTS.PY_RESUME):
        sys.monitoring.register_callback(TOOL, event, on_entry)
    sys.monitoring.set_events(TOOL, EVENTS.PY_START | EVENTS.PY_RESUME | EVENTS.PY_RETURN)
    try:
        yield places
    finally:
        sys.monitoring.free_tool_id(TOOL)


@pytest.mark.parametrize(
    ("body", "state"),
    [
        (lambda _: None, "done"),
        (lambda _: 1 / 0, "dead"),
        (lambda task: task.retry(countdown=60), "pending"),
    ],
    ids=["returns", "fails", "retries"],
)
def test_the_limit_changes_no_ending(child, body, state):
    soft_limit.install()
    child.body, default = lambda: body(child.task), connections["default"]
    with expiring_after_the_tracer() as places:
        left = child.run()
    assert {"ending_of_run", "Attempt.end", "Attempt.release"} <= set(places)
    assert (left, child.runs, ended()[0], len(ended()[1])) == (None, 1, state, 1)
    assert (connections["default"], heartbeat._beating, jobs.current.get()) == (
        default,
        set(),
        None,
    )


def test_without_the_guard_a_finished_call_is_not_done(child):
    with expiring_after_the_tracer(only_in="ending_of_run"):
        contextvars.copy_context().run(child.run)
    assert child.runs == 1
    assert ended()[0] != "done"


def test_the_task_is_still_interrupted(child):
    soft_limit.install()
    child.body = expire
    child.run()
    assert DeadLetter.objects.get().error_type == "SoftTimeLimitExceeded"
    with pytest.raises(SoftTimeLimitExceeded):
        expire()  # as in a later task that is not durable


interrupted = []


class SlowAfterwards:
    @contextmanager
    def around(self, _claim, _captured):
        yield
        try:
            expire()
        except SoftTimeLimitExceeded:
            interrupted.append(self)
            raise


def test_middleware_is_still_interrupted_and_the_call_stays_done(child, settings):
    soft_limit.install()
    interrupted.clear()
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.SlowAfterwards"]
    child.run()
    assert (len(interrupted), child.runs, ended()) == (1, 1, ("done", ["done"]))
