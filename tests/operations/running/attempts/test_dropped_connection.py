"""A task of ``django.tasks`` whose connection is dropped while it does other work."""

import pytest

from operations.django_tasks import base, signals
from operations.models import Operation
from tests.operations.running.attempts.running import attempt, elsewhere, sql

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@base.task
def send_mail():
    backend = sql("SELECT pg_backend_pid()")
    elsewhere(lambda: sql(f"SELECT pg_terminate_backend({backend}, 60000)"))
    return "sent"


@pytest.mark.parametrize("atomic", [False, True])
def test_it_succeeds_unless_its_transaction_is_lost(as_worker, settings, request, atomic):
    def note(task_result, **_):
        finished.append(task_result.status)

    finished = []
    signals.task_finished.connect(note)
    request.addfinalizer(lambda: signals.task_finished.disconnect(note))
    backend = {"BACKEND": "operations.django_tasks.Backend", "OPTIONS": {"atomic": atomic}}
    settings.TASKS = {"default": backend}
    as_worker()
    result = send_mail.enqueue()
    assert attempt(Operation.objects.get()).attempts == 1
    result.refresh()
    if atomic:
        assert result.status == "FAILED"
    else:
        assert (result.return_value, finished) == ("sent", ["SUCCESSFUL"])
