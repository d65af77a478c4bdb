"""The circuit breaker and the retry budget, with the server of the shared state and without."""

import multiprocessing
import time
from dataclasses import replace
from typing import Any

import httpx
import pytest
from billiard.exceptions import SoftTimeLimitExceeded

from operations import DependencyError, NotReady, Refused
from operations.dependencies import (
    BreakerPolicy,
    Dependency,
)
from operations.dependencies.dependency import _registered
from sekali.conf import conf
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.dependencies.breaker_calls import (
    PATIENT,
    QUICK,
    Make,
    fail,
    listed_call,
    succeed,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refused_either_way")]


@pytest.mark.quick
def test_it_opens_when_the_ratio_of_failures_is_reached(either: None, make: Make) -> None:
    """But not before the minimum of calls."""
    dependency = make()
    assert [succeed(dependency) for _ in range(6)] == [True] * 6
    assert fail(dependency, 5) == 5
    assert succeed(dependency)
    assert fail(dependency, 10) == 2  # seven of fourteen
    with pytest.raises(NotReady) as refusal, listed_call(dependency):
        pass
    assert refusal.value.dependency == dependency.name
    assert refusal.value.delay > 0


@pytest.mark.parametrize(
    ("error", "sick"),
    [
        (DependencyError("x"), True),
        (SoftTimeLimitExceeded(), True),
        (Refused("declined"), False),
        (NotReady(1), False),
        (KeyError("a bug"), False),
    ],
    ids=["unavailable", "time limit inside the call", "refused", "not ready", "bug"],
)
def test_only_failures_of_the_dependency_open_it(
    either: None, make: Make, error: Exception, sick: bool
) -> None:
    dependency = make()
    fail(dependency, 12, error)
    assert succeed(dependency) is not sick


@pytest.mark.quick
def test_named_failures_open_it_and_reach_the_caller_unchanged(either, make):
    dependency, error = make(failures=[ConnectionError]), ConnectionRefusedError("down")
    with pytest.raises(ConnectionRefusedError) as raised, listed_call(dependency):
        raise error
    assert raised.value is error
    assert vars(error) == {}
    assert fail(dependency, 12, error) == 4


@pytest.mark.parametrize("error", [FileNotFoundError(), Refused("declined")])
def test_an_answer_is_no_failure_although_its_base_class_is(locks, make, error):
    assert fail(make(failures=[Exception], answers=[FileNotFoundError]), 12, error) == 12


@pytest.mark.parametrize(
    ("status", "is_outage"),
    [(401, False), (403, False), (404, False), (408, True), (429, True), (503, True)],
)
def test_the_rejection_of_one_request_is_no_outage(locks, make, status, is_outage):
    response = httpx.Response(status, request=httpx.Request("GET", "http://localhost/"))
    with pytest.raises(httpx.HTTPError) as raised:
        response.raise_for_status()
    dependency = make(failures=[httpx.HTTPError])
    fail(dependency, 12, raised.value)
    assert succeed(dependency) is not is_outage


@pytest.mark.parametrize("failures", [OSError, "OSError", [OSError()], [int]])
def test_failures_must_be_exception_classes(make, failures):
    with pytest.raises(TypeError, match="a list of exception classes"):
        make(failures=failures)


def test_one_warning_names_an_error_that_keeps_passing_through(locks, make, caplog):
    dependency = make()
    for _ in range(2):
        fail(dependency, 9, KeyError())
        succeed(dependency)
    assert not caplog.records
    for _ in range(2):
        assert fail(dependency, 25, ConnectionRefusedError()) == 25
        succeed(dependency)
    (warning,) = caplog.records
    assert "raised ConnectionRefusedError, which" in warning.reason
    assert "failures=" in warning.reason


def test_slow_failures_in_a_row_open_it_too(either: None, make: Make) -> None:
    """Though a window never contains the minimum of calls."""
    dependency = make(BreakerPolicy(window=0.2, minimum=5, cooldown=60))
    for _ in range(5):
        assert fail(dependency) == 1
        time.sleep(0.1)
    assert not succeed(dependency)


@pytest.mark.quick
def test_a_half_open_breaker_allows_one_call_and_closes_if_it_succeeds(either, make, pass_time):
    dependency = make()
    fail(dependency, 5)
    assert not succeed(dependency)
    pass_time(PATIENT.cooldown)
    assert dependency.breaker_state().state == "half-open"
    with listed_call(dependency):
        assert not succeed(dependency)
        pass_time(0.8 * dependency.total_timeout)
        assert not succeed(dependency), "a second probe while the first may still run"
    assert succeed(dependency)


@pytest.mark.quick
def test_a_probe_that_fails_opens_it_for_longer(either, make, pass_time):
    dependency = make()
    fail(dependency, 5)
    pass_time(PATIENT.cooldown)
    assert fail(dependency) == 1
    pass_time(PATIENT.cooldown)
    assert not succeed(dependency)
    pass_time(PATIENT.cooldown)
    assert succeed(dependency)


def test_a_probe_without_a_result_is_given_up(make, pass_time):
    """Its process was killed."""
    dependency = make()
    fail(dependency, 5)
    pass_time(PATIENT.cooldown)
    assert dependency._admit("killed", first=True, retry=False).verdict == "probe"
    assert not succeed(dependency)
    pass_time(3 * dependency.total_timeout)
    assert succeed(dependency)


def test_calls_increase_during_the_recovery(locks, make, pass_time):
    """Four calls a second, then eight, then sixteen; later any number."""
    dependency = make(replace(PATIENT, ramp_start=4, ramp_doubling=1000, ramp=3000))
    fail(dependency, 5)
    pass_time(PATIENT.cooldown)
    for limit in (4, 8, 16):
        while succeed(dependency):
            pass
        with locks.client() as client:
            seconds = client.hscan_iter(f"sekali:dependency:{dependency.name}", "ramp:*")
            assert max(int(calls) for _, calls in seconds) == limit
        pass_time(1000)
    assert dependency.breaker_state().state == "closed"
    assert [succeed(dependency) for _ in range(100)] == [True] * 100


def test_retry_after_keeps_the_breaker_open(locks: ValkeyServer, make: Make) -> None:
    """But not longer than ``longest_cooldown``."""
    dependency = make(BreakerPolicy(window=2, minimum=2, cooldown=0.1, longest_cooldown=30))
    fail(dependency, 2, DependencyError("x", retry_after=20))
    assert 15 < dependency.breaker_state().wait <= 20
    dependency = make(BreakerPolicy(window=2, minimum=2, cooldown=0.1, longest_cooldown=30))
    fail(dependency, 2, DependencyError("x", retry_after=1e9))
    assert 25 < dependency.breaker_state().wait <= 30


def _one_of_many(
    name: str, url: str, start: Any, called: Any, refused: Any, order: Any
) -> None:  # pragma: no cover  (in a child)
    conf.LOCKS_URL, conf.LOCKS_TIMEOUT = url, 60
    dependency = Dependency(name, connect_timeout=0.2, total_timeout=60, breaker=QUICK)
    order.release()
    start.wait(60)
    try:
        with listed_call(dependency):
            with called.get_lock():
                called.value += 1
            # Until all others were refused: after the end of this probe, another one may call.
            for _ in range(31):
                refused.acquire(timeout=60)
            raise DependencyError(name, "still down")
    except NotReady:
        refused.release()
    except DependencyError:
        pass


@pytest.mark.in_ci("at the request")
def test_exactly_one_of_32_processes_makes_the_probe(locks: ValkeyServer, make: Make) -> None:
    """Since the decision is one script on the server."""
    dependency = make(BreakerPolicy(window=2, minimum=5, cooldown=0.2))
    fail(dependency, 5)
    wait_until(lambda: dependency.breaker_state().state == "half-open")
    context = multiprocessing.get_context("fork")
    start, called = context.Event(), context.Value("i", 0)
    ready, refused = context.Semaphore(0), context.Semaphore(0)

    known = _registered.pop(dependency.name)
    children = [
        context.Process(
            target=_one_of_many, args=(known.name, locks.url, start, called, refused, ready)
        )
        for _ in range(32)
    ]
    try:
        for child in children:
            child.start()
        for _ in children:
            assert ready.acquire(timeout=60)
        start.set()
        for child in children:
            child.join(60)
            assert child.exitcode == 0
    finally:
        _registered[known.name] = known
        for child in children:
            if child.is_alive():
                child.kill()
    assert called.value == 1


@pytest.mark.quick
def test_calls_continue_without_the_server(locks: ValkeyServer, make: Make) -> None:
    """Each process uses its own breaker, until the server answers again."""
    dependency = make()
    assert succeed(dependency)
    locks.kill()
    assert [succeed(dependency) for _ in range(20)] == [True] * 20
    assert fail(dependency, 50) < 50
    assert not succeed(dependency)
    locks.start()
    wait_until(lambda: succeed(dependency))


@pytest.mark.production_timeouts
def test_a_frozen_server_does_not_delay_calls(locks, make, settings, monkeypatch):
    """After one time-out it is not asked for a while."""
    monkeypatch.setattr("operations.dependencies.circuit_breaker_shared.PAUSE", 600)
    with Proxy(locks.url) as proxy:
        settings.SEKALI_LOCKS_URL = proxy.url
        dependency = make()
        assert succeed(dependency)
        proxy.black_hole()
        assert [succeed(dependency) for _ in range(20)] == [True] * 20
        assert len(proxy.swallowed) <= 2


def test_it_does_not_stay_open_when_the_clock_is_set_back(locks: ValkeyServer, make: Make) -> None:
    """The longest cooldown counts instead."""
    dependency = make()
    fail(dependency, 5)
    with locks.client() as client:
        key = f"sekali:dependency:{dependency.name}"
        assert client.hget(key, "open_until") is not None
        client.hset(key, "open_until", int((time.time() + 3600) * 1000))
    assert dependency.breaker_state().wait <= PATIENT.longest_cooldown
