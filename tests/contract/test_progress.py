"""An operation's ``claim.progress()`` and a task's ``update_state()`` show in the status."""

import pytest
from celery import current_task
from django.db import DataError, connection, transaction

from operations import current_claim
from operations.attempts.progress import Reporter
from operations.models import Operation
from tests.contract import feature
from tests.lab.waiting import wait_until


@pytest.fixture(params=["no backend", "backend"])
def report(jobs, request, broker):
    if not jobs.is_task:
        return lambda done: current_claim().progress(done, 100, "PROGRESS")
    if request.param == "backend":
        jobs.app.conf.result_backend = broker.url
    return lambda done: current_task.update_state(None, "PROGRESS", {"current": done, "total": 100})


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
