"""Fixtures for the tests of the admin pages."""

from collections.abc import Callable

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client


@pytest.fixture
def staff() -> Callable[..., Client]:
    """Logs in a user with these permissions: ``staff("view_leaserow")``."""

    def log_in(*permissions: str) -> Client:
        user = User.objects.create(username="-".join(permissions) or "nobody", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        client = Client()
        client.force_login(user)
        return client

    return log_in
