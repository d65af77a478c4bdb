"""The platform on each broker, as the tests of the brokers use it, and people in the admin."""

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client

from operations.operators.bulk_actions import progress
from tests.operations.engine.broker.conftest import platform, rabbit_server
from tests.operations.operators.dead_letters.pages import Login

__all__ = ["platform", "rabbit_server"]


@pytest.fixture
def staff() -> Login:
    """Logs a member of the staff in who has these permissions only."""

    def login(*codenames: str) -> Client:
        user = User.objects.create(username=f"staff-{User.objects.count()}", is_staff=True)
        user.user_permissions.add(*Permission.objects.filter(codename__in=codenames))
        client = Client()
        client.force_login(user)
        return client

    return login


@pytest.fixture
def admin(staff: Login) -> Client:
    return staff(
        "view_deadletter",
        "view_lettergroup",
        "view_replayrun",
        "view_sensitive",
        "replay_deadletter",
        "discard_deadletter",
        "change_lettergroup",
        "view_operation",
        "change_kindcontrol",
        "view_auditentry",
    )


@pytest.fixture(autouse=True)
def _independent_of_speed(monkeypatch):
    """On a slow machine too, a step does all it may."""
    monkeypatch.setattr(progress, "SECONDS", 120)
