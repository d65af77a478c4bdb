"""Ages circuit breakers."""

import time
from types import SimpleNamespace

import pytest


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
