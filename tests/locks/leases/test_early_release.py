"""A lease that ends inside a transaction protects nothing, unless its fence is used."""

from contextlib import ExitStack

import pytest
from django.db import transaction

from locks import Lease, leased
from locks.leases import early_release

pytestmark = [pytest.mark.slow, pytest.mark.defaults("")]


@pytest.fixture
def places(locks, caplog, monkeypatch):
    """Returns the places that have been warned about."""
    monkeypatch.setattr(early_release, "_warned_places", set())
    return lambda: [
        record.place for record in caplog.records if record.msg == "lease_released_before_commit"
    ]


@leased("report:{number}", ttl=600, fenced=False)
def build(number):
    pass


def test_each_place_gets_one_warning_with_the_remedy(db, places, caplog):
    for number in range(2):
        with transaction.atomic():
            build(number)
            build(number)
            with Lease(f"block:{number}", ttl=600, fenced=False):
                pass
            with ExitStack() as stack:
                stack.enter_context(Lease(f"stack:{number}", ttl=600, fenced=False))
    files = [place.partition(":")[0] for place in places()]
    assert files == [f"{__name__}.build", __file__, __file__]
    assert "outside transaction.atomic()" in caplog.text


def test_the_transaction_of_a_test_case_does_not_count(db, places):
    with Lease("a", ttl=600, fenced=False), transaction.atomic():
        pass
    assert places() == []


def test_only_the_acquisition_whose_fence_is_used_is_spared(database, places):
    lease = Lease("a", ttl=600)
    with transaction.atomic(), lease:
        assert lease.fence > 0
    assert places() == []
    with transaction.atomic(), lease:
        pass
    assert len(places()) == 1
