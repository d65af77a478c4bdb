"""Fixtures for the tests of controls."""

from collections.abc import Iterator

import pytest

from tests.lab.processes import Stack
from tests.operations.api.client import Client, new_client


@pytest.fixture
def client(stack: Stack) -> Iterator[Client]:
    """A client of a running platform with one worker."""
    stack.start(workers=1, sandbox=False)
    with new_client(stack.api_url) as client:
        yield client
