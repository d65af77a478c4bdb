"""Celery's soft time limit expires during a query, and at each place after a task has ended."""

import contextvars
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import psycopg
import pytest
from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler
from celery.app import trace
from celery.exceptions import SoftTimeLimitExceeded
from django.contrib.auth.models import Group
from django.db import OperationalError, connection, connections

from locks.leases import jobs
from operations.celery.child import soft_limit
from operations.models import DeadLetter
from operations.running.attempts import heartbeat
from operations.testing import drain
from tests.lab.waiting import wait_until
from tests.operations.celery.child.prefork_child import child, ended

pytestmark = pytest.mark.slow

__all__ = ["child"]

EVENTS, TOOL = sys.monitoring.events, 3


@pytest.fixture(autouse=True)
def _billiards_handler(monkeypatch):
    monkeypatch.setattr(psycopg.connection, "_INTERRUPTED", (KeyboardInterrupt, SystemExit))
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


def query_until_the_limit():
    def expire_during_the_query(thread):
        wait_until(lambda: other.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
        # On a busy machine, the thread may still be sending, where psycopg can't cancel the query.
        wait_until(lambda: sys._current_frames()[thread].f_code.co_name == "wait")
        signal.pthread_kill(thread, SIG_SOFT_TIMEOUT)

    with (
        psycopg.connect(**connection.get_connection_params()) as other,
        ThreadPoolExecutor() as pool,
    ):
        other.execute("SELECT pg_advisory_xact_lock(1)")
        pool.submit(expire_during_the_query, threading.get_ident())
        connection.cursor().execute("SELECT pg_advisory_xact_lock(1)")


def test_a_task_can_clean_up_after_a_limit_during_a_query(child):
    def report():
        try:
            query_until_the_limit()
        finally:
            Group.objects.create(name="cleaned")

    soft_limit.install()
    child.body = report
    child.run()
    assert Group.objects.filter(name="cleaned").exists()
    assert DeadLetter.objects.get().error_type == "SoftTimeLimitExceeded"


def test_without_the_guard_the_limit_leaves_the_connection_unusable(database):
    with closing(connection):
        with pytest.raises(SoftTimeLimitExceeded):
            query_until_the_limit()
        with pytest.raises(OperationalError, match="another command is already in progress"):
            Group.objects.count()


def test_an_atomic_task_that_swallows_a_limit_during_a_query_is_not_done(child):
    @child.task.app.task(name="sweep", shared=False, lazy=False, sekali={"atomic": True})
    def sweep():
        Group.objects.create(name="swept")
        with suppress(SoftTimeLimitExceeded):
            query_until_the_limit()

    soft_limit.install()
    sweep.delay()
    drain(raise_errors=False)
    assert not Group.objects.filter(name="swept").exists()
    assert DeadLetter.objects.get().error_type == "TransactionManagementError"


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
