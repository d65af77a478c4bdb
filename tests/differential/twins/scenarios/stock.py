"""A refresh of the stock, in which a lease, the cache and a circuit breaker meet."""

import signal
import time

from tests.differential.twins.harm import harm_of
from tests.lab.waiting import wait_until

QUANTITY = 7
#: The most seconds that the backoff of all ten retries can add up to.
ALL_RETRIES = 10


def during_request(site, fault, gate="supplier"):
    [sku] = _cached_products(site, 1)
    with site.paused_at(gate, site.delay, "refresh_stock", sku):
        fault(site)
    return _harm(site, [sku])


def before_invalidation(site, fault):
    """The new quantity is committed, and the old one is still cached."""
    return during_request(site, fault, gate="saved")


def calls_for_one_product(site):
    [sku] = _cached_products(site, 1)
    with site.paused_at("supplier", site.delay, "refresh_stock", sku):
        site.delay("refresh_stock", sku)
        site.wait_for_rival()
    return _harm(site, [sku])


def call_while_redis_is_down(site):
    [sku] = _cached_products(site, 1)
    site.redis.ask("SAVE")
    site.redis.shut_down()
    site.delay("refresh_stock", sku)
    wait_until(lambda: not site.open_calls() or (site.uses_sekali and site.deferred_calls()))
    site.redis.start()
    return _harm(site, [sku])


def broker_loses_call(site):
    [sku] = _cached_products(site, 1)
    site.lose_worker(signal.SIGKILL)
    site.delay("refresh_stock", sku)
    site.lose_messages()
    site.start_worker()
    return _harm(site, [sku])


def outage_outlasts_retries(site):
    skus = _cached_products(site, 6)
    _take_supplier_down(site)
    for sku in skus:
        site.delay("refresh_stock", sku)
    time.sleep(ALL_RETRIES)
    wait_until(lambda: not site.open_calls() or _is_breaker_open(site))
    site.world.note("supplier", QUANTITY)
    return _harm(site, skus)


def trial_waits_for_lease(site):
    """The first call after an outage finds its product locked. Other products must not wait."""
    locked, *others = _cached_products(site, 3)
    _outage_in_views(site)
    with site.paused_at("counting", site.begin_request, "count_stock", locked) as holder:
        site.delay("refresh_stock", locked)
        site.wait_for_rival()
        assert _is_breaker_open(site) == site.uses_sekali
        for sku in others:
            site.delay("refresh_stock", sku)
        wait_until(lambda: len(site.open_calls()) <= 1)
    holder.result()
    return _harm(site, [locked, *others])


def during_trial(site, fault):
    """The fault hits the first request after an outage."""
    _outage_in_views(site)
    return during_request(site, fault)


def _outage_in_views(site):
    """Open the breaker without leaving a call, so that the next call will be the trial."""
    _take_supplier_down(site)

    def has_failed_enough():
        assert site.request("show_offer").is_server_error
        return not site.uses_sekali or _is_breaker_open(site)

    wait_until(has_failed_enough)
    site.failed_requests.clear()
    site.world.note("supplier", QUANTITY)


def _take_supplier_down(site):
    site.use_only_once()  # the breaker would remember
    site.world.note("supplier", None)


def _is_breaker_open(site):
    return site.uses_sekali and site.read("breaker_state") in {"open", "half-open"}


def _cached_products(site, count):
    site.world.note("supplier", QUANTITY)
    skus = [site.create("product", "sku") for _ in range(count)]
    assert [site.read("stock", sku) for sku in skus] == [0] * count
    return skus


def _harm(site, skus):
    """Asking the supplier again harms nobody, so only the rows and the cache count."""
    site.finish()
    sql = "SELECT sku FROM project_product WHERE sku = ANY(%s) AND available = %s"
    refreshed = site.column(sql, skus, QUANTITY)
    stale = sum(site.read("stock", sku) != QUANTITY for sku in refreshed)
    return harm_of(site, wanted=skus, happened=refreshed, stale=stale)
