"""The platform on each broker, as the tests of the brokers use it, and people in the admin."""

import pytest
from django.test import Client

from operations.operators.bulk_actions import progress
from tests.lab.brokers import platform, rabbit_server
from tests.lab.staff import Login, staff

__all__ = ["platform", "rabbit_server", "staff"]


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
