"""What the project's web process does before the upgrade, and what it repeats afterwards."""

from decimal import Decimal
from uuid import UUID

from django.contrib.auth.models import User
from rest_framework.test import APIClient

from depot import MINOR
from depot.operations import travel
from operations.models import Operation

PARCEL = UUID(int=7)


def attempt(id):
    from earlier import execute  # only the earlier release makes attempts here

    execute(id, Operation.objects.get(pk=id).kind, process="old/1")


def begin_journey():
    journey = travel.enqueue()
    journey.signal("tip", Decimal("0.50"))
    attempt(journey.id)


def end_journey():
    travel.get(Operation.objects.get(kind="depot.travel").pk).signal("go")


def call_tasks(prefix):
    from depot.celery import ship, with_long_name

    ship.apply_async([f"{prefix}-usual", PARCEL], key=f"{prefix}-usual")
    ship.apply_async([f"{prefix}-urgent", 1], key=f"{prefix}-urgent", queue="urgent")
    with_long_name.apply_async([f"{prefix}-long", 2], key=f"{prefix}-long", queue="urgent")


def leave_dead_letter():
    from depot.celery import ship

    row = Operation.objects.filter(pk=ship.apply_async(["dead", 3], queue="urgent").id)
    if MINOR >= 19:  # ``execute()`` runs only operations
        from operations.testing import drain

        drain(raise_errors=False)
    else:
        attempt(row.get().pk)
    assert row.get().state == "dead"


def order(pieces):
    """Return the response's status and content, or None if the release stores no responses."""
    if MINOR < 10:
        return None
    client = APIClient()
    client.force_authenticate(User.objects.get(username="operator"))
    key = {"Idempotency-Key": "order-1"}
    response = client.post("/orders", {"pieces": pieces}, format="json", headers=key)
    return response.status_code, response.json()
