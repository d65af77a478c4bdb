"""Dependencies with circuit breakers, for the tests of this package."""

import secrets
import time
from types import SimpleNamespace
from typing import Any

import pytest
from pytest_django import Settings

from operations.dependencies import (
    BreakerPolicy,
    Dependency,
)
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import ValkeyServer
from tests.operations.dependencies.breaker_calls import PATIENT, Make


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


@pytest.fixture
def pass_time(locks, monkeypatch, settings):
    """``pass_time(30)`` ages all breakers by 30 seconds, the shared ones and this process's."""
    passed = 0.0
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + passed)
    monkeypatch.setattr("operations.dependencies.circuit_breaker_local.time", clock)
    monkeypatch.setattr("operations.dependencies.dependency.STATE_TTL", 0)

    def pass_time(seconds):
        nonlocal passed
        passed += seconds
        with locks.client() as client:
            for key in client.keys("sekali:dependency:*"):
                for field in {b"open_until", b"probe_until", b"view_until", b"recovered_at"} & set(
                    client.hkeys(key)
                ):
                    client.hincrby(key, field, -round(seconds * 1000))
            for key in client.keys("sekali:call-failure:*"):
                client.pexpire(key, client.pttl(key) - round(seconds * 1000))

    return pass_time
