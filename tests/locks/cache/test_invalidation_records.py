"""Records of invalidations, which repeat those that were lost."""

from datetime import timedelta
from functools import partial

import pytest
from django.db import connection
from pytest_django import DjangoAssertNumQueries, Settings

from locks.cache import invalidation_records
from locks.cache.breaker import breaker_for
from locks.models import InvalidationRecord
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.locks.cache.cached_counter import CachedCounter, make_due


@pytest.mark.req("E4")
def test_an_invalidation_lost_in_an_outage_is_repaired(cached: CachedCounter, wire: Proxy) -> None:
    """The cache does not answer at the commit. The writer waits for one time-out and gets no
    error.
    """
    cached.put(value=1)
    assert cached.get() == 1
    wire.black_hole()
    cached.count_up()
    assert invalidation_records.pending().number == 1
    make_due()
    assert invalidation_records.apply_due() == 0
    assert invalidation_records.pending().number == 1
    wire.heal()
    assert cached.get() in (1, 2), "not repaired yet, or not asking the cache yet"
    make_due()
    wait_until(invalidation_records.apply_due)
    assert cached.get() == 2
    assert invalidation_records.pending() == invalidation_records.Pending(0, 0)


def test_a_record_becomes_due_after_some_seconds_and_is_applied(
    cached: CachedCounter, settings: object
) -> None:
    """Also if the first delete succeeded, because a failover can lose it."""
    cached.put(value=1)
    cached.count_up()
    (record,) = InvalidationRecord.objects.all()
    assert 3 <= (record.due_at - record.recorded_at).total_seconds() <= 4
    assert record.due_at.microsecond == 0
    # On a busy machine those seconds may be over already.
    InvalidationRecord.objects.update(due_at=record.due_at + timedelta(minutes=10))
    assert invalidation_records.apply_due() == 0
    cached.get()
    make_due()
    assert invalidation_records.apply_due() == 1
    assert not InvalidationRecord.objects.exists()
    cached.loads.clear()
    assert cached.get() == 2
    assert cached.loads == ["a"]


def test_records_of_a_key_are_applied_together(cached: CachedCounter, wire: Proxy) -> None:
    """Once a second at most, so that the value can be cached between frequent writes."""
    cached.put(value=0)
    for _ in range(20):
        cached.count_up()
    records = InvalidationRecord.objects.all()
    seconds = {record.recorded_at.replace(microsecond=0) for record in records}
    assert len({record.due_at for record in records}) == len(seconds)
    make_due()
    wire.requests.clear()
    assert invalidation_records.apply_due() == 20
    (request,) = wire.requests
    assert request.count(cached.entry.key(name="a").encode()) == 3, "value, token and version"


def test_the_age_of_the_oldest_record_is_known(cached: CachedCounter) -> None:
    assert invalidation_records.pending() == invalidation_records.Pending(0, 0)
    cached.put()
    cached.count_up()
    cached.count_up()
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE locks_invalidation SET recorded_at = now() - interval '1 minute' "
            "WHERE id = (SELECT min(id) FROM locks_invalidation)"
        )
    found = invalidation_records.pending()
    assert found.number == 2
    assert 60 <= found.oldest < 65


def test_while_the_breaker_is_open_records_need_no_statement(
    cached: CachedCounter,
    wire: Proxy,
    django_assert_num_queries: DjangoAssertNumQueries,
    settings: Settings,
) -> None:
    settings.SEKALI_CACHE_REST = 600
    cached.put()
    wire.black_hole()
    cached.count_up()
    make_due()
    with django_assert_num_queries(0):
        assert invalidation_records.apply_due() == 0


def test_several_batches_of_records_are_applied_in_one_call(
    cached: CachedCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invalidation_records, "BATCH", 10)
    for number in range(25):
        cached.entry.invalidate(name=f"n{number}")
    make_due()
    assert invalidation_records.apply_due() == 25
    assert invalidation_records.pending().number == 0


def test_a_record_stays_until_the_cache_has_confirmed_the_delete(
    cached: CachedCounter, wire: Proxy
) -> None:
    """The request or the answer is lost."""
    cached.put()
    cached.count_up()
    for fault in (wire.black_hole, partial(wire.drop_reply, b"DEL")):
        make_due()
        fault()
        assert invalidation_records.apply_due() == 0
        assert invalidation_records.pending().number == 1
        wire.heal()
        wait_until(lambda: not breaker_for(wire.url).is_open)
    make_due()
    assert invalidation_records.apply_due() == 1
