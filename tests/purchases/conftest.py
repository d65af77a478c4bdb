"""A market: a shop with one product and one customer; and the sandbox of a stack."""

from collections.abc import Iterator

import pytest
from pytest_django import Settings

from tests.lab.processes import Stack
from tests.lab.services import ValkeyServer
from tests.purchases.market import Market
from tests.sandbox.controls import SandboxControls
from tests.sandbox.process import SandboxProcess


@pytest.fixture
def market(
    database: str,
    broker: ValkeyServer,
    locks: ValkeyServer,
    shared_sandbox: SandboxProcess,
    settings: Settings,
) -> Market:
    """A market with a new database. The test's own process makes the attempts."""
    settings.STRIPE_API_BASE = shared_sandbox.gateway_url
    shared_sandbox.reset()
    return Market.opened(shared_sandbox)


@pytest.fixture
def sandbox(stack: Stack) -> Iterator[SandboxControls]:
    """The controls of the stack's sandbox."""
    controls = SandboxControls(stack.sandbox_url)
    yield controls
    controls.close()
