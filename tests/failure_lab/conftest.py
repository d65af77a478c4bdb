"""The platform on each broker, and the logs of a failed run."""

import pytest

from tests.failure_lab.failed_runs import pytest_runtest_makereport
from tests.lab.brokers import platform, rabbit_server

__all__ = ["platform", "pytest_runtest_makereport", "rabbit_server"]


@pytest.fixture(autouse=True)
def _production(as_in_production):
    """Faults meet the limits that users have."""
