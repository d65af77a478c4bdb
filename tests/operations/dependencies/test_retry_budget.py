"""Calls that the retry budget or the circuit breaker refuses, and how long operations then wait."""

from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest
from pytest_django import Settings

from operations import NotReady
from operations.dependencies import (
    Dependency,
    RetryBudget,
    circuit_breaker_local,
)
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.dependencies.breaker_calls import (
    QUICK,
    Make,
    attempt,
    fail,
    listed_call,
    succeed,
)

pytestmark = pytest.mark.usefixtures("refused_either_way")


def test_retries_beyond_the_budget_are_refused(either: None, make: Make) -> None:
    """It is a fifth of the first attempts, and the floor. An attempt counts once."""
    dependency = make(budget=RetryBudget(share=0.2, floor=0.1, window=60))
    with attempt(dependency, retry=True):
        assert [succeed(dependency, call=Dependency.call) for _ in range(10)] == [True] * 10
    for _ in range(20):
        assert succeed(dependency)
    made = sum(succeed(dependency, retry=True) for _ in range(30))
    assert made == 6 + 4 - 1
    assert succeed(dependency)


def test_the_local_budget_forgets_old_attempts_without_any_retry(monkeypatch):
    monkeypatch.setattr(circuit_breaker_local, "time", SimpleNamespace(monotonic=count().__next__))
    breaker = circuit_breaker_local.LocalBreaker(QUICK, RetryBudget(window=60), probe_timeout=1)
    for _ in range(1000):
        breaker.admit("call", first=True, retry=False)
    assert len(breaker._attempts) == 61


def refusals(dependency: Dependency, waited: float) -> list[float]:
    """The delays of five calls that are refused."""
    delays = []
    for _ in range(5):
        with pytest.raises(NotReady) as refusal, listed_call(dependency, waited=waited):
            pass
        delays.append(refusal.value.delay)
    assert len(set(delays)) == len(delays), "operations must not all come back at once"
    return delays


@pytest.mark.parametrize("waited", [0, 600])
def test_the_delay_after_a_refusal_is_short_while_the_dispatcher_paces(
    locks: ValkeyServer, make: Make, waited: float
) -> None:
    """However long the operation has waited, it must not wait on after the recovery."""
    dependency = make(replace(QUICK, cooldown=30, longest_cooldown=60))
    fail(dependency, 5)
    assert all(0.5 <= delay <= 3 for delay in refusals(dependency, waited))
    first = dependency.refusal(waited)
    assert first is not None
    assert first.delay <= 3
    dependency = make(replace(QUICK, cooldown=0.1, ramp_start=1, ramp_doubling=30, ramp=60))
    fail(dependency, 5)
    wait_until(lambda: succeed(dependency))
    with pytest.raises(NotReady) as refusal:
        while True:
            with listed_call(dependency, waited=waited):
                pass
    assert refusal.value.delay <= 3


def test_the_delay_grows_without_the_server_of_the_shared_state(
    make: Make, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Since the dispatcher does not pace the operations then."""
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    # The cooldown must be short for the last assertion, and must not pass.
    monkeypatch.setattr(circuit_breaker_local, "time", SimpleNamespace(monotonic=lambda: 0.0))
    dependency = make(replace(QUICK, cooldown=1))
    fail(dependency, 5)
    assert all(30 <= delay <= 45 for delay in refusals(dependency, 600))
    assert all(delay <= 2 for delay in refusals(dependency, 0))


def test_the_delay_of_retries_beyond_the_budget_grows(either: None, make: Make) -> None:
    """Since the dispatcher does not know which operations are retries."""
    dependency = make(budget=RetryBudget(share=0, floor=0.1, window=10))
    assert succeed(dependency, retry=True)
    for waited, least, most in ((0, 1, 1.5), (10, 5, 7.5), (600, 30, 45)):
        with (
            pytest.raises(NotReady, match="retries") as refusal,
            listed_call(dependency, retry=True, waited=waited),
        ):
            pass
        assert least <= refusal.value.delay <= most
