"""What happens to leases and cached values is counted under the right name and label."""

from collections.abc import Callable

import pytest
from django.conf import LazySettings

from locks import Lease, LeaseLost
from locks.cache import counters as cache_counters
from locks.cache.consistency_audit import audit
from locks.leases import counters as lease_counters
from locks.leases.fenced_update import fenced_update
from locks.leases.held_leases import held_leases
from locks.leases.release import release
from operations.observability import metrics
from operations.observability.metrics import Metric
from operations.operators.diagnostics.exporter import cache_metrics, lease_metrics
from operations.operators.diagnostics.exporter.sample import Samples, Summary
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Counter
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.locks.cache.cached_counter import CachedCounter


def reader(read: Callable[[], Samples]) -> Callable[..., float]:
    """Reads the source once. The result finds values by metric and labels."""
    found = {(sample.metric.name, *sample.labels): sample.value for sample in read()}

    def value(metric: Metric, *labels: str) -> float:
        one = found[(metric.name, *labels)]
        assert isinstance(one, int | float | Summary)
        return one.count if isinstance(one, Summary) else one

    return value


@pytest.mark.req("D5")
@pytest.mark.usefixtures("database")
def test_the_metrics_of_leases(locks: ValkeyServer) -> None:
    """Failed acquires, waits, leases that end too early, failed releases, refused writes."""
    lease_counters.unsent.take()
    lease = Lease("a", ttl=30)
    assert lease.acquire()
    assert not Lease("a", ttl=30).acquire()
    assert not Lease("a", ttl=30, wait=1).acquire()
    assert not release("a", "somebody else")
    lost = Lease("b", ttl=1)
    lost.acquire()
    wait_until(lambda: lost.lost)
    with pytest.raises(LeaseLost):
        lost.renew()
    wait_until(lambda: len(held_leases()) == 1)  # it ends in the store later than for its holder
    Counter.objects.create(name="c", value=7)
    assert not fenced_update(Counter.objects.filter(name="c"), 6, column="value")
    value = reader(lease_metrics.leases)
    assert value(metrics.LEASES) == 1
    assert value(metrics.ACQUIRES, "acquired") == 2
    assert value(metrics.ACQUIRES, "refused") == 2
    assert value(metrics.LEASE_WAIT) == 1
    assert value(metrics.LEASES_LOST, "expired") == 1
    assert value(metrics.RELEASES_FAILED, "mismatch") == 1
    assert value(metrics.STALE_WRITES) == 1


@pytest.mark.release
def test_leases_in_rows_are_counted_too(stack: Stack, settings: LazySettings) -> None:
    """The rows have no counters, so the workers send theirs."""
    lease_counters.unsent.take()  # this process would send those of earlier tests
    stack.env["LOCKS_BACKEND"] = settings.SEKALI_LOCKS_BACKEND = "postgres"
    stack.start(apis=0, sandbox=False)
    accept(on="r")
    wait_until(lambda: reader(lease_metrics.leases)(metrics.ACQUIRES, "acquired") == 1, timeout=20)


@pytest.mark.usefixtures("database")
def test_the_metrics_of_the_cache(cache_server: ValkeyServer) -> None:
    """Hits, misses, loads, invalidations, wrong values."""
    cache_counters._unsent.take()
    cached = CachedCounter()
    name = cached.entry.name
    cached.put()
    for _ in range(4):
        cached.get()
    cached.count_up()
    cached.get()
    value = reader(cache_metrics.values)
    assert value(metrics.CACHE_VALUES, name, "hit") == 3
    assert value(metrics.CACHE_VALUES, name, "miss") == 2
    assert value(metrics.CACHE_READ, name) == 5
    assert value(metrics.CACHE_LOAD, name) == 2
    assert value(metrics.CACHE_FILLS, name, "stored") == 2
    assert value(metrics.CACHE_INVALIDATIONS, name, "applied") == 1
    assert reader(cache_metrics.invalidations)(metrics.INVALIDATIONS_PENDING) == 1
    cached.put(value=9)
    audit()
    value = reader(cache_metrics.values)
    assert value(metrics.CACHE_AUDITED, name) == 1
    assert value(metrics.CACHE_MISMATCHES, name) == 1
