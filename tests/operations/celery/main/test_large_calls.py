"""A worker's main process doesn't hold the arguments of many large calls at once."""

from unittest.mock import Mock

import pytest
from celery.contrib.testing.mocks import TaskMessage
from celery.worker import state
from celery.worker.request import Request

from operations.celery.dispatcher.stored_calls import next_message
from operations.celery.main.requests import StoredRequest
from operations.models import Operation
from operations.store import simulation
from operations.store.database import fetch_all
from operations.store.waiting import delivery
from operations.testing import drain

pytestmark = pytest.mark.slow
LARGE = 500_000


@pytest.fixture
def mail(db, durable_app):
    @durable_app.task(name="large.mail", bind=True, shared=False, lazy=False)
    def mail(self, body):
        raise self.retry(args=["x" * body], countdown=600)

    return mail


@pytest.mark.parametrize("is_retry", [False, True])
def test_large_calls_are_read_one_at_a_time_and_in_order(mail, monkeypatch, is_retry):
    sizes, reads = [1, LARGE, 2, LARGE + 1, 3], []
    for size in sizes:
        mail.delay(size if is_retry else "x" * size)
    if is_retry:
        drain()
        while simulation.skip_ahead():
            pass
    simulation.send_due(["celery:large.mail"], [])

    def measuring(*args, **options):
        rows = fetch_all(*args, **options)
        reads.append(len(str(rows)) // LARGE)
        return rows

    monkeypatch.setattr(delivery, "fetch_all", measuring)
    ids = list(Operation.objects.order_by("seq").values_list("pk", flat=True))
    seen = [
        (len(next_message(mail, row).request(mail.app)[0][0]), sum(reads))
        for row in delivery.read_for_publishing(ids)
    ]
    assert seen == list(zip(sizes, [0, 1, 1, 2, 2], strict=True))
    assert reads == [0, 1, 1]


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("starts", [True, False])
def test_a_request_lets_go_of_its_timer(mail, is_stored, starts):
    cls = type("Stored", (StoredRequest, Request), {}) if is_stored else Request
    message = TaskMessage(mail.name, expires="2020-01-01T00:00:00+00:00")
    request = cls(message, app=mail.app, task=mail)
    request._eta_timer_entry = Mock()
    if starts:
        request.on_accepted(pid=1, time_accepted=0)
        state.task_ready(request)
    else:
        assert request.revoked()
    assert (request._eta_timer_entry is None) == is_stored
