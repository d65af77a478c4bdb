"""Only a part of a worker's processes or threads may call a dependency at once."""

import secrets
import threading
from contextlib import ExitStack

import pytest

from operations import NotReady
from operations.dependencies import Dependency, calling
from tests.lab.services import ValkeyServer
from tests.lab.threads import together
from tests.operations.dependencies.breaker_calls import listed_call
from tests.operations.dependencies.bulkhead_places import a_full_bulkhead, a_pool, holders

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refused_either_way")]


@pytest.fixture
def dependency() -> Dependency:
    return Dependency(f"test-{secrets.token_hex(4)}", connect_timeout=0.2, total_timeout=0.5)


@pytest.mark.in_ci("*-1-1", "*-4-3")
@pytest.mark.parametrize(("size", "places"), [(1, 1), (2, 2), (3, 3), (4, 3), (7, 6)])
def test_the_number_of_places_is_rounded_up(dependency: Dependency, size: int, places: int) -> None:
    """Otherwise one of two processes could never call."""
    with a_pool(size), holders(dependency, size) as held:
        assert held == places


@pytest.mark.in_ci("*-60")
@pytest.mark.parametrize("waited", [0, 60, 3000])
def test_the_delay_after_a_full_bulkhead_does_not_grow(
    locks: ValkeyServer, dependency: Dependency, waited: float
) -> None:
    """Places are free again soon, and other operations would take them."""
    with a_full_bulkhead(dependency), calling(retry=False, waited=waited):
        refusal = dependency.refusal(waited)
        with pytest.raises(NotReady) as raised, listed_call(dependency, waited=waited):
            pytest.fail("There is no place.")
    assert refusal is not None
    assert 0.5 <= refusal.delay <= 1.5
    assert 0.5 <= raised.value.delay <= 1.5
    assert dependency.refusal(waited) is None


def test_a_call_waits_for_a_place_that_is_soon_free(
    locks: ValkeyServer, dependency: Dependency
) -> None:
    """Refusal() gives the place back that it found."""
    with a_pool(4):
        with holders(dependency, 3):
            assert dependency.refusal(0) is not None
        for _ in range(10):
            assert dependency.refusal(0) is None
        with listed_call(dependency):
            assert dependency.refusal(0) is None, "this process has a place"
            with holders(dependency, 3) as held:
                assert held == 2, "refusal() released the place of the call"


@pytest.mark.parametrize(("share", "places"), [(0.75, 30), (1, 40)])
def test_each_attempt_on_a_thread_needs_a_place(locks, share, places):
    name = f"test-{secrets.token_hex(4)}"
    dependency = Dependency(name, connect_timeout=1, total_timeout=60, share=share)
    seen = []
    all_have_tried = threading.Barrier(40, lambda: seen.append(dependency.status()))

    def attempt(_):
        with ExitStack() as call:
            try:
                call.enter_context(listed_call(dependency))
            except NotReady:
                return False
            finally:
                all_have_tried.wait(120)
            return True

    with a_pool(40, on_threads=True):
        assert sum(together(40, attempt)) == places
        assert dependency.refusal(0) is None
    ((worker,),) = [status.workers for status in seen]
    assert (worker.calls, worker.places) == (places, 30 if share < 1 else 0)
    assert dependency.status().calls_under_way == 0


def test_the_calls_of_one_attempt_share_its_place(locks):
    name = f"test-{secrets.token_hex(4)}"
    dependency = Dependency(name, connect_timeout=1, total_timeout=60, share=0.5)
    with a_pool(2, on_threads=True), listed_call(dependency):
        with dependency.call():
            pass
        with calling(retry=False, waited=0):
            assert dependency.refusal(0) is not None, "the inner call has freed the place"
