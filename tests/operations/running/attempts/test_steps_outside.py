"""Steps as REST clients, pruning and erasure see them."""

from datetime import timedelta

import pytest
from django.contrib.auth import get_user_model
from django.test import Client

from operations import operation
from operations.http import tokens
from operations.models import Operation, Signal, Step
from operations.operators.erasure import personal_data
from operations.store.housekeeping.prune import prune
from operations.testing import drain
from tests.lab.accepting import owner
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, elsewhere, row, write

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("own_kinds", "database", "broker", "cache_server"),
]


@pytest.fixture
def client():
    token = tokens.issue(get_user_model().objects.get(pk=owner()), "test", timedelta(hours=1))
    return Client(headers={"Authorization": f"Bearer {token}"})


def cancel(client, id, **headers):
    return client.post(f"/api/v1/operations/{id}/cancel", {}, "application/json", headers=headers)


def test_the_status_shows_progress_and_what_it_waits_for(client):
    def status(etag='"0"'):
        return client.get(f"/api/v1/operations/{handle.id}", headers={"If-None-Match": etag})

    @operation("t.pay", atomic=False)
    def pay(claim):
        before = elsewhere(status)["ETag"]
        claim.progress(1, 2, "<b>\0")
        wait_until(lambda: elsewhere(lambda: status(before)).status_code == 200)
        claim.wait_for("card", timeout=600, detail={"url": "/confirm"})

    handle = pay.using(owner=owner()).enqueue()
    attempt(handle)
    response = status()
    body = response.json()
    assert (body["state"], body["waiting"]["detail"]) == ("pending", {"url": "/confirm"})
    assert body["progress"]["message"].startswith("<b>")
    assert response["Retry-After"] == "2", "a signal may come at any time"
    assert client.get("/api/v1/operations").json()["results"] == [body]


@pytest.mark.parametrize("allowed", [False, True])
def test_clients_cancel_begun_work_only_where_the_kind_allows_it(client, allowed):
    child = operation("t.child")(write)

    @operation("t.parent", atomic=False, cancellable=allowed)
    def parent(claim):
        claim.map("a", child, [{}])

    handle = parent.using(owner=owner()).enqueue()
    attempt(handle)
    assert cancel(client, Operation.objects.get(kind="t.child").id).status_code == 409
    assert cancel(client, handle.id, if_match='"1"').status_code == 412
    etag = client.get(f"/api/v1/operations/{handle.id}")["ETag"]
    for _ in range(2):
        assert cancel(client, handle.id, if_match=etag).status_code == (202 if allowed else 409)
    drain()
    assert [o.state for o in Operation.objects.all()] == ["cancelled" if allowed else "done"] * 2


def test_children_and_steps_are_pruned_only_after_their_parent_has_ended(settings):
    child = operation("t.child")(write)

    @operation("t.parent", atomic=False)
    def parent(claim):
        return [claim.map("a", child, [{}])[0].result, claim.wait_for("b")]

    settings.SEKALI_OPERATION_RETENTION = 0.001
    handle, orphan = parent.enqueue(), child.enqueue()
    drain()
    wait_until(lambda: prune() and not Operation.objects.filter(pk=orphan.id).exists())
    handle.signal("b", 1)
    drain()
    assert row(handle).result == ["x", 1]
    wait_until(lambda: prune() and not Operation.objects.exists())
    assert (Step.objects.count(), Signal.objects.count()) == (0, 0)


def test_export_and_erasure_cover_steps_signals_and_progress():
    @operation("t.private", atomic=False, compensate=lambda claim, _: claim.step("a", str, "Ann"))
    def private(claim):
        claim.progress(1, message=claim.step("a", str, "Ann"))
        claim.wait_for("b", detail="Ann")

    handle = private.using(owner=owner()).enqueue()
    handle.signal("other", "Ann")
    drain()
    handle.cancel()
    drain()
    (exported,) = personal_data.export(owner())
    assert (exported["steps"]["a"], exported["signals"]) == ("Ann", {"other": "Ann"})
    personal_data.erase(owner())
    assert "Ann" not in str([list(model.objects.values()) for model in (Operation, Step, Signal)])
