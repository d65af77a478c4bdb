"""Dependencies with circuit breakers, for the tests of this package."""

import secrets
from typing import Any

import pytest
from pytest_django import Settings

from operations.dependencies import (
    BreakerPolicy,
    Dependency,
)
from tests.lab.breakers import pass_time
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import ValkeyServer
from tests.operations.dependencies.breaker_calls import PATIENT, Make

__all__ = ["pass_time"]


@pytest.fixture
def make() -> Make:
    def make(breaker: BreakerPolicy = PATIENT, **options: Any) -> Dependency:
        return Dependency(
            f"test-{secrets.token_hex(4)}",
            connect_timeout=0.2,
            total_timeout=100,
            breaker=breaker,
            **options,
        )

    return make


@pytest.fixture(params=["shared", "alone"])
def either(request: pytest.FixtureRequest, locks: ValkeyServer, settings: Settings) -> None:
    """With the server of the shared state, and without it."""
    if request.param == "alone":
        settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"


@pytest.fixture(params=["before the start", pytest.param("at the request", marks=pytest.mark.slow)])
def refused_either_way(request, monkeypatch):
    """Repeat a test with ``fail_fast``, which refuses an attempt only when it makes a request."""
    if request.param == "at the request":
        monkeypatch.setitem(Dependency.__init__.__kwdefaults__, "fail_fast", True)
