"""Which of a cached function's values one invalidation reaches."""

import itertools
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from uuid import UUID

import pytest
from django.db import transaction

from locks.cache import invalidate
from locks.cache.server import CacheServer
from tests.locks.cache.cached_function import declare

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("counter")]

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=9))


@pytest.fixture(params=["redis", "memory"])
def _store(request, settings):
    if request.param == "memory":
        settings.SEKALI_CACHE_URL = "memory://"


@pytest.fixture
def new():
    """Returns a value that no earlier load has returned."""
    return itertools.count().__next__


def reached(read, calls, invalidation):
    """Return the calls whose values an invalidation ends, which its transaction must bypass."""
    before = [read(*call) for call in calls]

    def changed():
        return [call for call, old in zip(calls, before, strict=True) if read(*call) != old]

    with transaction.atomic():
        invalidation()
        bypassed = changed()
    assert changed() == bypassed
    return bypassed


@pytest.mark.quick
@pytest.mark.usefixtures("_store")
@pytest.mark.parametrize("way", ["invalidate", "on"])
def test_an_omitted_parameter_stands_for_all_of_its_values(new, way):
    read = declare(lambda pk, a=1, b=1, c=1: (pk, a, b, c, new()))
    calls = list(itertools.product([1, 2], repeat=4))
    for optional in {}, {"a": 1}, {"c": 2}, {"a": 2, "c": 1}, {"a": 1, "b": 1, "c": 1}:
        given = {"pk": 1, **optional}

        def invalidation(given=given):
            if way == "on":
                invalidate(read.on(**given).key({}))
            else:
                read.invalidate(**given)

        names = "pk", "a", "b", "c"
        fitting = [call for call in calls if given.items() <= set(zip(names, call, strict=True))]
        assert reached(read, calls, invalidation) == fitting


def test_a_fourth_optional_parameter_counts_only_if_none_is_omitted(new):
    read = declare(lambda a=1, b=1, c=1, d=1: (a, b, c, d, new()))
    calls = [(1, 1, 1, 1), (1, 1, 1, 2), (2, 1, 1, 2)]
    assert reached(read, calls, lambda: read.invalidate(1, 1, 1, 2)) == [calls[1]]
    assert reached(read, calls, lambda: read.invalidate(a=1, d=2)) == calls[:2]


def test_variable_arguments_are_optional_too(new):
    read = declare(lambda pk, *more: (pk, more, new()))
    calls = [(1,), (1, "x"), (2, "x")]
    assert reached(read, calls, lambda: read.invalidate(1)) == calls[:2]
    assert reached(read, calls, lambda: read.invalidate(1, "x")) == [calls[1]]


@pytest.mark.usefixtures("_store")
def test_equal_numbers_and_moments_share_an_invalidation_but_no_value(new):
    read = declare(lambda value: (str(value), new()))
    equals = [
        [19, Decimal("19.00"), 19.0],
        [Decimal("19.900"), "19.90", 19.9],
        [190, Decimal("1.9E+2")],
        [0, -0.0, Decimal("0E-8")],
        [10**40 + 1, Decimal(f"{10**40 + 1}.0")],
        [10**40, 1e40],
        [NOON, NOON.astimezone(EAST), "2030-05-01T12:00:00Z"],
        [[{"at": NOON}, {9, 10}], [{"at": NOON.astimezone(EAST)}, {9.0, Decimal("1E+1")}]],
        [NOON.replace(tzinfo=None)],
        [datetime.min.replace(tzinfo=EAST)],
        ["2030-13-01T12:00:00Z"],
        ["1e999999999"],
    ]
    calls = [(value,) for values in equals for value in values]
    assert [read(*call)[0] for call in calls] == [str(*call) for call in calls]
    for values in equals:
        for value in values:
            found = reached(read, calls, lambda value=value: read.invalidate(value))
            assert repr(found) == repr([(each,) for each in values])


def test_a_failed_deletion_skips_no_later_callback(counter, monkeypatch):
    called = []
    monkeypatch.setattr(CacheServer, "delete", lambda *_: 1 / 0)
    with transaction.atomic():
        counter.get.invalidate("a")
        transaction.on_commit(lambda: called.append("later"))
    assert called == ["later"]


@pytest.mark.usefixtures("_store")
def test_each_spelling_of_a_uuid_has_its_own_value_and_invalidates_the_others(new):
    read, id = declare(lambda device: (device, new())), UUID(int=0xABCDEF << 100)
    spellings = [(str(id),), (str(id).upper(),), (id.hex,), (id.hex.upper(),)]
    assert [(read(*call)[0],) for call in spellings] == spellings
    for given in (id,), *spellings:
        invalidation = partial(read.invalidate, *given)
        assert reached(read, [*spellings, (UUID(int=1),)], invalidation) == spellings
