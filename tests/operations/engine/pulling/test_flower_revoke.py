"""Flower's Revoke and Terminate do what the admin's Cancel and Terminate do, or show an error."""

import uuid

import httpx
import pytest

from operations.models import Attempt, AuditEntry, Operation
from tests.lab.accepting import accept
from tests.lab.processes import FLOWER_LOGIN
from tests.lab.scripted.models import Effect
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.engine.pulling.threaded.helpers import start

pytestmark = pytest.mark.slow


def revoke(url, id, auth=FLOWER_LOGIN, **data):
    options = {"auth": auth, "data": data, "timeout": PATIENCE, "trust_env": False}
    return httpx.post(f"{url}/api/task/revoke/{id}", **options)


def state(id):
    return Operation.objects.get(pk=id).state


def test_without_a_worker_a_stored_call_is_cancelled_and_any_other_is_an_error(stack):
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    url, id, ended = stack.add_flower(), accept(), accept()
    assert revoke(url, id, auth=None).status_code == 401
    assert state(id) == "pending"
    waiting = accept()
    assert revoke(url, waiting, terminate="true").json() == {"message": f"Revoked '{waiting}'"}
    assert state(waiting) == "cancelled"

    assert revoke(url, id).json() == {"message": f"Revoked '{id}'"}
    assert state(id) == "cancelled"
    entry = AuditEntry.objects.get(action="operation.cancel", subject=f"operation:{id}")
    assert entry.author_name == f"{FLOWER_LOGIN[0]} (Flower)"

    unknown = revoke(url, uuid.uuid4())
    assert (unknown.status_code, "may still run" in unknown.text) == (503, True)

    start(stack)
    wait_until(lambda: state(ended) == "done")
    assert not Effect.objects.filter(operation_id=id).exists()
    assert revoke(url, ended).status_code == 409
    wait_until(lambda: revoke(url, uuid.uuid4()).is_success)


def test_a_call_that_has_begun_is_cancelled_or_terminated(stack):
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    url = stack.add_flower()
    start(stack)
    waiting = accept(script=["later:600", "ok"])
    wait_until(Operation.objects.filter(pk=waiting, state="pending", epoch__isnull=False).exists)
    assert revoke(url, waiting).is_success
    wait_until(lambda: state(waiting) == "cancelled")

    running = accept(script=["sleep:600"])
    wait_until(lambda: state(running) == "running")
    assert "asked to stop" in revoke(url, running).json()["message"]
    assert "has terminated it" in revoke(url, running, terminate="true").json()["message"]
    wait_until(lambda: state(running) == "cancelled")
    assert Attempt.objects.filter(operation_id=running, outcome="revoked").exists()
    assert not Effect.objects.exists()
