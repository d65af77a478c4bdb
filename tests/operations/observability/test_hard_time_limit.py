"""The main process of ``celery worker`` logs a hard time limit that makes a dead letter."""

from unittest import mock

import pytest
from celery.worker.request import Request

from operations.celery.calls.publishing import Ticket
from operations.celery.main.requests import StoredRequest
from operations.celery.tasks import declaration
from operations.store.claiming import claims
from operations.store.ending import rescue
from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.jobs import (
    fresh,
    jobs,  # noqa: F401
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize(
    ("is_rescued_meanwhile", "state", "errors"), [(False, "dead", 1), (True, "pending", 0)]
)
def test_only_a_stored_dead_letter_is_logged(jobs, caplog, is_rescued_meanwhile, state, errors):  # noqa: F811
    @jobs.declare()
    def ingest():
        pass

    row = jobs.call(ingest)
    claimed_by, task = f"old#{row.id}", declaration.tasks[row.kind]
    assert claims.claim(row.id, row.kind, claimed_by=claimed_by, fifo=False)
    message = mock.Mock(headers={"id": str(row.id), "task": task.name}, payload=((), {}, {}))
    message.properties = message.delivery_info = {}
    request = type("Request", (StoredRequest, Request), {})(message, app=task.app, task=task)
    request.ticket = Ticket(row.id, sent=0.0, epoch=0, route="celery", claimed_by=claimed_by)

    def meanwhile(*_args, **_options):
        if is_rescued_meanwhile:
            rescue.rescue_claims_of("old")

    with mock.patch.object(task.backend, "mark_as_failure", meanwhile):
        for _ in range(2):  # Celery reports a hard time limit twice
            request.on_timeout(soft=False, timeout=1)
    assert fresh(row).state == state
    assert sum(record.msg == "attempt_failed" for record in caplog.records) == errors
