"""One sandbox for all tests of the sandbox. It is emptied before each test."""

import pytest

from tests.sandbox.process import SandboxProcess


@pytest.fixture
def sandbox(shared_sandbox: SandboxProcess) -> SandboxProcess:
    """A running sandbox without faults and payments."""
    shared_sandbox.reset()
    return shared_sandbox
