"""A user whose id isn't in the public table of users, such as a tenant's own, gets an error."""

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import connection
from rest_framework.test import APIRequestFactory, force_authenticate

from operations import operation
from operations.api import SubmitView
from operations.models import ApiToken, Operation

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database")]

STRANGER = User(pk=987_654, username="jane")


def ship(order_id: int) -> None: ...


@pytest.mark.parametrize("quota", [0, 5])
@pytest.mark.parametrize("is_task", [True, False])
def test_a_submit_view_refuses_her(durable_app, settings, is_task, quota):
    settings.SEKALI_OWNER_OPEN = quota
    kind = (durable_app.task(name="t.ship", shared=False) if is_task else operation("t.ship"))(ship)
    request = APIRequestFactory().post(
        "/", {"order_id": 7}, format="json", headers={"Idempotency-Key": "order-7"}
    )
    force_authenticate(request, STRANGER)
    response = SubmitView.as_view(kind=kind)(request)
    assert response.status_code == 403
    assert response.data["detail"] == "The call's owner is not an existing user."
    assert not Operation.objects.exists()


def test_the_command_issues_her_no_token(monkeypatch):
    monkeypatch.setattr("operations.management.author.find_user", lambda _: STRANGER)
    monkeypatch.setattr(connection, "schema_name", "north", raising=False)
    with pytest.raises(CommandError, match="public table of users"):
        call_command("tokens", "issue", "jane")
    assert not ApiToken.objects.exists()
