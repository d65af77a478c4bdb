"""An operation's ``claim.progress()`` and a task's ``update_state()`` show in the status."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from celery import current_task
from django.contrib.auth.models import Group
from django.db import DataError, connection, transaction

from operations import current_claim
from operations.engine.attempts.session import Session
from operations.models import Operation
from operations.running.attempts.progress import Reporter
from tests.contract import feature
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(params=["no backend", "backend"])
def report(jobs, request, broker):
    if not jobs.is_task:
        return lambda done: current_claim().progress(done, 100, "PROGRESS")
    if request.param == "backend":
        jobs.app.conf.result_backend = broker.url
    return lambda done: current_task.update_state(None, "PROGRESS", {"current": done, "total": 100})


@pytest.mark.quick
@feature("Progress in the status")
def test_progress_shows_while_the_job_runs(jobs, site, report):
    @jobs.declare()
    def export():
        report(3)
        wait_until(Operation.objects.filter(progress__done=3).exists)
        if jobs.is_task:
            assert export.AsyncResult(export.request.id).info == {"current": 3, "total": 100}

    site.serve(export)
    site.post()
    jobs.work()
    status = site.post().json()
    assert status["state"] == "done"
    assert status["progress"].items() >= {"done": 3, "total": 100, "message": "PROGRESS"}.items()


@feature("Progress in the status")
def test_only_the_heartbeat_and_the_ending_write_progress(jobs, report, monkeypatch):
    monkeypatch.setattr(Reporter, "publish", lambda _: None)

    @jobs.declare()
    def export(rows):
        for done in range(rows):
            report(done + 1)

    once, often = (jobs.attempt(jobs.call(export, rows)) for rows in (1, 100))
    assert (often.progress["done"], often.version) == (100, once.version)


@feature("Progress in the status")
def test_a_job_can_report_from_a_transaction_that_has_failed(jobs, report):
    @jobs.declare()
    def export():
        with pytest.raises(DataError), transaction.atomic(), connection.cursor() as cursor:
            try:
                cursor.execute("SELECT 1 / 0")
            finally:
                report(1)

    assert jobs.attempt(jobs.call(export)).state == "done"


@contextmanager
def copying_groups():
    """Yield an open ``COPY``. Another statement fails the test there, where it would hang."""
    with (
        transaction.atomic(),
        connection.cursor() as cursor,
        cursor.copy("COPY auth_group (name) FROM STDIN") as copy,
        mock.patch.object(Session, "execute", side_effect=AssertionError),
    ):
        yield copy


@feature("Progress in the status")
@pytest.mark.parametrize("atomic", [False, True])
def test_a_job_can_report_during_a_copy(jobs, report, atomic):
    @jobs.declare(atomic=atomic)
    def load():
        with copying_groups() as copy:
            copy.write_row(["imported"])
            report(1)
            if jobs.is_task:
                current_claim().check_cancelled()
            if not atomic:
                with ThreadPoolExecutor() as other:
                    other.submit(wait_for_progress, 1).result()
        report(2)
        wait_until(Operation.objects.filter(progress__done=2).exists)

    assert jobs.attempt(jobs.call(load)).state == "done"
    assert Group.objects.filter(name="imported").exists()


def wait_for_progress(done):
    with closing(connection):
        wait_until(Operation.objects.filter(progress__done=done).exists)


@feature("Progress in the status")
@pytest.mark.parametrize("jobs", ["operation"], indirect=True)
def test_a_report_during_a_copy_does_not_break_a_strict_transaction(jobs):
    def publish(claim):
        with closing(connection):
            claim.reporter.publish()

    @jobs.declare()
    def load(claim):
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        with copying_groups(), ThreadPoolExecutor() as heartbeat:
            claim.progress(1)
            heartbeat.submit(publish, claim).result()

    row = jobs.attempt(jobs.call(load))
    assert (row.state, row.progress["done"]) == ("done", 1)
