import pytest


@pytest.fixture(autouse=True)
def _production(as_in_production):
    """Faults meet the limits that users have."""
