"""People in the admin."""

import pytest
from django.contrib.auth.models import User
from django.test import Client

from tests.operations.operators.dead_letters.conftest import staff


@pytest.fixture
def chief() -> Client:
    """Somebody who may do everything."""
    client = Client()
    client.force_login(User.objects.create_superuser("chief"))
    return client


__all__ = ["staff"]
