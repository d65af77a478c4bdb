"""The sync and Stripe's event used to be operations. Their calls open, and their keys count."""

from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from rest_framework import serializers

from inventory.views import SyncView
from operations import operation
from operations.definitions import registry
from operations.models import KindControl, Operation
from purchases.reconciliation.events import EventInput
from purchases.webhook import StripeWebhook
from tests.inventory.client import Api
from tests.inventory.shop_tasks import EVENT, SYNC
from tests.lab.staff import chief
from tests.operations.operators.dead_letters.dead import die, succeed
from tests.purchases.stripe_events import SECRET, an_event, send, signed

__all__ = ["chief"]

pytestmark = pytest.mark.usefixtures("database", "broker", "locks", "cache_server", "own_kinds")


class NoFields(serializers.Serializer[Any]):
    pass


@contextmanager
def earlier_release(view, name, serializer):
    """Let the view start an operation, which is unknown afterwards."""
    with (
        mock.patch.dict(registry._kinds),
        mock.patch.multiple(view, kind=name, former_kinds=(), serializer_class=None),
    ):
        operation(name, serializer=serializer, precondition=lambda _: True)(lambda _c, _p: None)
        yield
    assert registry.find(name) is None


def kinds():
    return sorted(Operation.objects.values_list("kind", flat=True))


def test_the_views_pass_the_check():
    assert checks.run_checks(tags=[checks.Tags.urls]) == []


@pytest.mark.parametrize("headers", [{}, {"If_Match": '"0"'}])
def test_a_resent_sync_finds_the_stored_operation(headers):
    api = Api("ann")
    with earlier_release(SyncView, "inventory.sync", NoFields):
        first = api.post("inventory/sync", Idempotency_Key="a", **headers).json()["id"]
        succeed(first, "inventory.sync")
    assert api.post("inventory/sync", Idempotency_Key="a", **headers).json()["id"] == first
    api.post("inventory/sync", Idempotency_Key="b")
    assert kinds() == [SYNC, "inventory.sync"]


def test_a_resent_event_finds_the_stored_operation(settings):
    settings.STRIPE_WEBHOOK_SECRETS = SECRET
    stored, new = an_event(event="evt_1"), an_event(event="evt_2")
    with earlier_release(StripeWebhook, "purchases.event", EventInput):
        send(stored, signed(stored))
        succeed(Operation.objects.get().pk, "purchases.event")
    for body in stored, new:
        assert send(body, signed(body)).status_code == 200
    assert kinds() == [EVENT, "purchases.event"]


@pytest.mark.slow
def test_stored_calls_open_and_are_not_taken_for_the_task(chief):
    api = Api("ann")
    with earlier_release(SyncView, "inventory.sync", NoFields):
        done = api.post("inventory/sync").json()["id"]
        succeed(done, "inventory.sync")
        letter = die(api.post("inventory/sync").json()["id"], "inventory.sync")

    assert api.get(f"operations/{done}").json()["state"] == "done"
    for path in ("operation/", f"operation/{done}/change/", f"deadletter/{letter.pk}/change/"):
        assert "inventory.sync" in chief.get(f"/admin/operations/{path}").text

    with pytest.raises(CommandError):
        call_command("sekali", "tasks", "pause", "inventory.sync", "--reason=r")
    call_command("sekali", "tasks", "pause", "sync_inventory", "--reason=r")
    assert KindControl.objects.get().kind == SYNC


def test_no_former_operation_can_be_paused_in_vain():
    for name in ("inventory.sync", "inventory.verify_review", "purchases.event"):
        with pytest.raises(CommandError):
            call_command("sekali", "tasks", "pause", name, "--reason=r")
