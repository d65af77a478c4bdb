"""Reading through the cache."""

import enum
import uuid
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from pytest_django import DjangoAssertNumQueries

from locks.cache import CacheEntry
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.locks.cache.cached_counter import CachedCounter

pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_a_value_is_loaded_once(
    cached: CachedCounter, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    cached.put(value=7)
    with django_assert_num_queries(1):
        assert [cached.get() for _ in range(5)] == [7] * 5
    assert cached.loads == ["a"]


@pytest.mark.quick
def test_a_hit_is_one_round_trip_and_a_miss_three(cached: CachedCounter, wire: Proxy) -> None:
    cached.put("warm")
    cached.get("warm")
    cached.put()
    wire.requests.clear()
    cached.get()
    assert len(wire.requests) == 3
    wire.requests.clear()
    cached.get()
    assert len(wire.requests) == 1


def test_many_hits_are_one_round_trip(
    cached: CachedCounter, wire: Proxy, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    names = [f"n{number}" for number in range(20)]
    for number, name in enumerate(names):
        cached.put(name, number)
    many = [{"name": name} for name in names]
    with django_assert_num_queries(1):
        assert cached.entry.get_many(many) == list(range(20))
    wire.requests.clear()
    with django_assert_num_queries(0):
        assert cached.entry.get_many([*many, many[3]]) == [*range(20), 3]
    assert len(wire.requests) == 1
    assert cached.entry.get_many([]) == []


@pytest.mark.quick
def test_only_the_missing_values_of_many_are_loaded(cached: CachedCounter) -> None:
    cached.put("a", 1)
    cached.put("b", 2)
    assert cached.get("a") == 1
    assert cached.entry.get_many([{"name": "b"}, {"name": "a"}]) == [2, 1]
    assert cached.loads == ["a", "b"]


@pytest.mark.quick
def test_reads_in_a_transaction_bypass_the_cache(cached: CachedCounter) -> None:
    """Others must not see its changes, and it must not see the old value."""
    cached.put(value=1)
    assert cached.get() == 1
    with transaction.atomic():
        cached.put(value=2)
        assert cached.get() == 2
        transaction.set_rollback(True)
    assert cached.get() == 1
    connection.set_autocommit(False)
    try:
        cached.put(value=3)
        assert cached.get() == 3
    finally:
        connection.rollback()
        connection.set_autocommit(True)
    assert cached.get() == 1


@pytest.mark.quick
def test_missing_values_are_cached_only_if_declared(source: None, wire: Proxy) -> None:
    """Negative caching."""
    without, with_it = CachedCounter(), CachedCounter(negative=30)
    for cached in (without, with_it):
        assert cached.get() is None
        assert cached.get() is None
    assert (len(without.loads), len(with_it.loads)) == (2, 1)
    with_it.put()
    assert with_it.get() is None
    with_it.entry.invalidate(name="a")
    assert with_it.get() == 1


def test_a_ttl_is_shortened_at_random_and_counts_from_the_load(
    source: None, wire: Proxy, cache_server: ValkeyServer
) -> None:
    """Jitter."""
    cached = CachedCounter(ttl=100, jitter=0.5)
    names = [f"n{number}" for number in range(30)]
    for name in names:
        cached.put(name)
    cached.entry.get_many([{"name": name} for name in names])
    with cache_server.client() as client:
        keys = [f"sekali:1:{cached.entry.key(name=name)}" for name in names]
        lives = [client.pttl(key) / 1000 for key in keys]
    assert min(lives) > 45
    assert max(lives) <= 100
    assert max(lives) - min(lives) > 10


@pytest.mark.quick
def test_an_expired_value_is_loaded_again(source: None, wire: Proxy) -> None:
    cached = CachedCounter(ttl=0.2, jitter=0)
    cached.put(value=1)
    assert cached.get() == 1
    cached.put(value=2)
    wait_until(lambda: cached.get() == 2)


def one(owner: int, id: uuid.UUID, name: str) -> int:
    return 1


DIMENSIONS: CacheEntry[int] = CacheEntry(
    "dimensions", key="{owner}:{name}:{id}", load=one, ttl=1, tolerates=1, source="none"
)


def test_dimensions_that_look_the_same_when_joined_have_different_keys() -> None:
    """The parts "a:b" and "c" make another key than "a" and "b:c"."""

    def load(tenant: str, name: str) -> int:
        return 1

    entry: CacheEntry[int] = CacheEntry(
        "tenants", key="{tenant}:{name}", load=load, ttl=1, tolerates=1, source="none"
    )
    pairs = [
        ("a:b", "c"),
        ("a", "b:c"),
        ("a%3Ab", "c"),
        ("", "a:b:c"),
        ("a:b:c", ""),
        ("a:", "b:c"),
    ]
    assert len({entry.key(tenant=tenant, name=name) for tenant, name in pairs}) == len(pairs)


@pytest.mark.req("E6")
def test_different_dimensions_have_different_keys() -> None:
    entry = DIMENSIONS
    id = uuid.UUID(int=3)
    keys = {
        entry.key(owner=owner, name=name, id=id)
        for owner in (1, 11)
        for name in ("", "1", "a:b", "a%3Ab", "é", "!fill", "*", "@")
    }
    assert len(keys) == 16
    assert entry.key(owner="7", name="a", id=str(id)) == entry.key(owner=7, name="a", id=id)
    for key in keys:
        parsed = entry.keys.parsed(key)
        assert parsed is not None
        assert entry.keys.rendered(parsed) == key
    assert entry.keys.parsed("dimensions@1:1:2") is None
    for wrong in ({"owner": 1}, {"owner": 1, "name": "a", "id": id, "more": 1}, {}):
        with pytest.raises(TypeError):
            entry.key(**wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        {"owner": "x"},
        {"owner": 1.9},
        {"owner": True},
        {"owner": None},
        {"name": None},
        {"name": 5},
        {"name": b"a"},
        {"name": "\ud800"},
        {"id": "3"},
        {"id": None},
    ],
    ids=repr,
)
def test_a_dimension_of_another_type_is_refused(wrong: dict[str, Any]) -> None:
    """Otherwise None and a tenant named "None" would share a key."""
    with pytest.raises(ValueError, match=r"."):
        DIMENSIONS.get(**{"owner": 1, "name": "a", "id": uuid.UUID(int=3), **wrong})


def test_a_member_of_an_enumeration_has_the_key_of_its_value() -> None:
    """Otherwise an invalidation with one would not delete the value cached with the other."""

    class Locale(str, enum.Enum):  # noqa: UP042  (its str() is not its value)
        DE = "de"

    class Number(enum.IntEnum):
        ONE = 1

    id = uuid.UUID(int=3)
    assert DIMENSIONS.key(owner=Number.ONE, name=Locale.DE, id=id) == DIMENSIONS.key(
        owner=1, name="de", id=id
    )


ODD = [
    "",
    " ",
    "a b",
    "a\nb",
    "a\r\nDEL x",
    "\0",
    "\x7f",
    "é",
    "e\u0301",
    "\U0001f600",
    "{a}",
    "%",
    "%41",
]


def test_any_text_may_be_a_dimension(cached: CachedCounter, cache_server: ValkeyServer) -> None:
    """Also with spaces and control characters. The key is plain text."""
    wanted = [*ODD, "x" * 400, "\u20ac" * 40]
    entry: CacheEntry[str] = CacheEntry(
        "echo", key="{name}", load=echo, ttl=60, tolerates=60, source="itself"
    )
    assert entry.get_many([{"name": name} for name in wanted]) == wanted
    with cache_server.client() as client:
        assert len(client.keys("*echo@1:*")) == len(wanted)
    assert [entry.get(name=name) for name in wanted] == wanted
    for name in wanted:
        assert all("!" <= letter <= "~" for letter in entry.key(name=name))
        assert entry.keys.parsed(entry.key(name=name)) == {"name": name}


def echo(name: str) -> str:
    return name


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"key": ""}, "depends on"),
        ({"key": "{name}:{locale}"}, "depends on"),
        ({"key": "name"}, "is not like"),
        ({"ttl": 0}, "above 0"),
        ({"stale": -1}, "below 0"),
        ({"ttl": 500, "stale": 200}, "tolerated"),
        ({"jitter": 1}, "jitter must be"),
    ],
)
@pytest.mark.req("E1")
def test_an_invalid_declaration_is_refused(options: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=complaint):
        CachedCounter(**options)


def test_an_entry_cannot_be_declared_twice(cached: CachedCounter) -> None:
    options = {"key": "", "ttl": 1, "tolerates": 1, "source": "x"}
    with pytest.raises(ImproperlyConfigured, match="twice"):
        CacheEntry(cached.entry.name, load=lambda: 1, **options)  # type: ignore[arg-type]


def test_a_very_long_key_is_not_cached(cached: CachedCounter, wire: Proxy) -> None:
    cached.put()
    wire.requests.clear()
    assert cached.get("x" * 600) is None
    assert wire.requests == []
