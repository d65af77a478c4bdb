"""Calls of a dependency whose circuit breaker opens quickly."""

from collections.abc import Callable
from contextlib import ExitStack, contextmanager, suppress

from operations import DependencyError, NotReady
from operations.dependencies import (
    BreakerPolicy,
    Dependency,
    calling,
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


@contextmanager
def attempt(dependency, *, retry=False, waited=0):
    """Run the block as an attempt of an operation that lists the dependency."""
    with calling(retry=retry, waited=waited) as running, ExitStack() as stack:
        if dependency._decides_before_start:
            admitted = dependency._admitted(retry=retry, waited=waited)
            running.admissions[dependency.name] = stack.enter_context(admitted)
        yield


@contextmanager
def listed_call(dependency, **options):
    """Run the block as the only request of an :func:`attempt`."""
    with attempt(dependency, **options), dependency.call():
        yield


def fail(dependency, times=1, error=None, *, call=listed_call):
    """Make calls that raise this error. Returns how many were allowed."""
    raised = error or DependencyError(dependency.name, "down")
    made = 0
    for _ in range(times):
        with suppress(NotReady, type(raised)), call(dependency):
            made += 1
            raise raised
    return made


def keep_open(dependency: Dependency, locks: ValkeyServer) -> None:
    """Extend the cooldown of an open breaker. A setting cannot, once the dependency exists."""
    with locks.client() as client:
        client.hincrby(f"sekali:dependency:{dependency.name}", "open_until", 600_000)


def succeed(dependency, *, call=listed_call, **options):
    """Make a successful call. Returns whether it was allowed."""
    try:
        with call(dependency, **options):
            return True
    except NotReady:
        return False
