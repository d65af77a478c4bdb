"""The platform on each broker."""

import pytest

from tests.operations.broker.conftest import platform, rabbit_server

__all__ = ["platform", "rabbit_server"]


@pytest.fixture(autouse=True)
def _production(as_in_production):
    """Faults meet the limits that users have."""
