"""The supplier that operations call in the test's own process."""

import pytest
from pytest_django import Settings

from tests.lab.brokers import platform, rabbit_server  # noqa: F401
from tests.lab.services import ValkeyServer
from tests.sandbox.process import SandboxProcess


@pytest.fixture
def supplier(
    database: str,
    broker: ValkeyServer,
    locks: ValkeyServer,
    shared_sandbox: SandboxProcess,
    settings: Settings,
) -> SandboxProcess:
    """A supplier without faults; the test's own process makes the attempts."""
    settings.SUPPLIER_URL = shared_sandbox.supplier_url
    shared_sandbox.reset()
    return shared_sandbox
