"""Calls of a dependency whose circuit breaker opens quickly."""

from collections.abc import Callable
from contextlib import suppress

from operations import DependencyError, NotReady
from operations.dependencies import (
    BreakerPolicy,
    Dependency,
)
from tests.lab.services import ValkeyServer

QUICK = BreakerPolicy(
    window=2,
    minimum=5,
    cooldown=0.4,
    longest_cooldown=1,
    ramp_start=2,
    ramp_doubling=1,
    ramp=4,
)
#: Nothing expires during a test, unless it calls ``pass_time``.
PATIENT = BreakerPolicy(window=600, minimum=5, cooldown=200, longest_cooldown=1000, ramp_start=2)

Make = Callable[..., Dependency]


def fail(dependency: Dependency, times: int = 1, error: BaseException | None = None) -> int:
    """Make calls that raise this error. Returns how many were allowed."""
    raised = error or DependencyError(dependency.name, "down")
    made = 0
    for _ in range(times):
        with suppress(NotReady, type(raised)), dependency.call():
            made += 1
            raise raised
    return made


def keep_open(dependency: Dependency, locks: ValkeyServer) -> None:
    """Extend the cooldown of an open breaker. A setting cannot, once the dependency exists."""
    with locks.client() as client:
        client.hincrby(f"sekali:dependency:{dependency.name}", "open_until", 600_000)


def succeed(dependency: Dependency) -> bool:
    """Make a successful call. Returns whether it was allowed."""
    try:
        with dependency.call():
            return True
    except NotReady:
        return False
