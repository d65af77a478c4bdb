"""Terminating an operation on Sekali's own worker. ``tests/incidents`` has that of a task."""

import pytest
from django.core.management import call_command

from operations.celery import terminating
from operations.models import Operation
from sekali.celery import app
from tests.lab.accepting import accept
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.worker.threaded.helpers import start


@pytest.mark.full
def test_it_stops_and_is_not_tried_again(stack, own_kinds, monkeypatch):
    monkeypatch.setattr(terminating, "REPLY_TIME", PATIENCE)
    monkeypatch.setitem(app.conf, "worker_enable_remote_control", True)
    start(stack, processes=1, WORKER_REMOTE_CONTROL="1")
    id = accept(script=[f"sleep:{PATIENCE}"])
    with app.connection_for_write() as broker:
        inspector = app.control.inspect(connection=broker, limit=1)
        wait_until(lambda: Operation.objects.filter(pk=id, state="running").exists())
        wait_until(lambda: str(id) in str(inspector.active()))
    call_command("operation", str(id), "--terminate", "--reason=It hangs")
    row = wait_until(Operation.objects.filter(pk=id, state="cancelled").first)
    assert [attempt.outcome for attempt in row.history.all()] == ["revoked"]
