"""``manage.py caches`` and ``manage.py warm_cache``."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection
from pytest_django import DjangoAssertNumQueries, Settings

from locks.cache import invalidation_records
from sekali.conf import conf
from tests.lab.proxy import Proxy
from tests.lab.scripted.models import Counter
from tests.lab.spare_servers import SpareServers
from tests.locks.cache.cached_counter import CachedCounter
from tests.locks.command_output import output_of, refused


def wait_since(seconds: float) -> None:
    """Let all records wait since ``seconds`` ago."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE locks_invalidation SET recorded_at = now() - %s * interval '1 second'",
            [seconds],
        )


def test_caches_lists_every_entry(
    cached: CachedCounter, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    with django_assert_num_queries(0):
        entries = {entry["name"]: entry for entry in json.loads(output_of("caches", "--json"))}
        table = output_of("caches")
    ours = entries["inventory"]
    assert ours["dimensions"] == ["owner"]
    assert ours["invalidated_by"] == [
        "celery:inventory.tasks.sync_inventory",
        "purchases.purchase",
    ]
    assert all(entry["source"] and entry["fallback"] for entry in entries.values())
    assert all(entry["ttl"] + entry["stale"] <= entry["tolerates"] for entry in entries.values())
    for name in ("inventory", "product", "product-page", "purchase", cached.entry.name):
        assert name in entries
        assert f"\n{name} " in table


def test_caches_lists_only_the_named_entries() -> None:
    """For a wrong name it prints the right ones."""
    asked = json.loads(output_of("caches", "purchase", "inventory", "purchase", "--json"))
    assert [entry["name"] for entry in asked] == ["purchase", "inventory"]
    assert output_of("caches", "inventory").count("\n") == 2
    _, why = refused("caches", "inventori")
    assert why.startswith("'inventori' is not a cache entry. Choose from: ")
    assert "inventory" in why


def test_caches_shows_counters_and_waiting_records(cached: CachedCounter) -> None:
    """As JSON and as a table."""
    cached.put()
    cached.get()
    cached.count_up()
    name = cached.entry.name
    state: dict[str, Any] = json.loads(output_of("caches", name, "--state", "--json"))
    assert state["answers"] is True
    assert list(state["counters"]) == [name]
    assert state["counters"][name]["load"] == 1
    assert state["pending"]["number"] == 1
    assert not state["pending"]["late"]
    table = output_of("caches", "--state")
    assert f"\n{name} " in table
    assert "mismatched" in table
    assert "Invalidations that wait: 1, the oldest for " in table


def test_caches_fails_when_invalidations_wait_too_long(
    cached: CachedCounter, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that a script notices it. The state is printed nevertheless."""
    settings.SEKALI_CACHE_REPAIR_DELAY = 600
    monkeypatch.setattr(invalidation_records, "LATE", 600)
    cached.put()
    cached.count_up()
    wait_since(conf.CACHE_REPAIR_DELAY + invalidation_records.LATE - 300)
    output_of("caches", "--state")
    wait_since(conf.CACHE_REPAIR_DELAY + invalidation_records.LATE)
    out, why = refused("caches", "--state", "--json")
    assert json.loads(out)["pending"]["late"]
    assert "no dispatcher runs" in why


@pytest.mark.parametrize("rest", [0.2, 1e-9])
def test_caches_says_when_the_cache_does_not_answer(
    cached: CachedCounter, wire: Proxy, settings: Settings, rest: float
) -> None:
    """Also if the breaker's rest is over at once. The waiting records are counted nevertheless."""
    settings.SEKALI_CACHE_REST = rest
    cached.put()
    cached.count_up()
    wire.black_hole()
    out, why = refused("caches", "--state", "--json")
    state = json.loads(out)
    assert (state["answers"], state["pending"]["number"]) == (False, 1)
    assert "does not respond" in why


@pytest.mark.usefixtures("hasty_audit")
def test_caches_compares_values_with_their_source(cached: CachedCounter) -> None:
    """Wrong ones are told and deleted."""
    cached.put()
    cached.get()
    name = cached.entry.name
    assert output_of("caches", name, "--compare").split()[-3:] == [name, "1", "0"]
    cached.put(value=2)
    out, why = refused("caches", name, "--compare")
    assert out.split()[-3:] == [name, "1", "1"]
    assert why.startswith("Wrong values were deleted.")
    assert cached.get() == 2


def test_warm_cache_loads_hot_values_that_are_not_cached(
    source: None, wire: Proxy, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    """Each once. A value that does not exist is no failure."""
    names = [f"n{number}" for number in range(150)]
    cached = CachedCounter(hot=lambda: [{"name": name} for name in [*names, "none", "n0"]])
    Counter.objects.bulk_create(
        Counter(name=name, value=number) for number, name in enumerate(names)
    )
    cached.get("n7")
    with django_assert_num_queries(2):
        out = output_of("warm_cache", cached.entry.name)
    assert out == f"{cached.entry.name}: 151 hot, 1 were cached, 150 are\n"
    with django_assert_num_queries(0):
        assert cached.entry.get_many([{"name": name} for name in names]) == list(range(150))
    assert json.loads(output_of("warm_cache", cached.entry.name, "--json")) == {
        cached.entry.name: {"hot": 151, "before": 150, "cached": 150, "nothing": 1}
    }


def test_warm_cache_explains_its_errors(cached: CachedCounter, wire: Proxy) -> None:
    """Without a traceback. If the cache is down, it loads nothing."""
    hot = CachedCounter(hot=lambda: [{"name": "a"}])
    assert "not a cache entry. Entries with hot values: " in refused("warm_cache", "producs")[1]
    _, why = refused("warm_cache", cached.entry.name)
    assert "declares no hot values" in why
    assert hot.entry.name in why
    hot.error = LookupError("it is gone")
    assert refused("warm_cache", hot.entry.name)[1].endswith("LookupError: it is gone")
    hot.error = None
    wire.black_hole()
    assert "does not respond" in refused("warm_cache", hot.entry.name)[1]
    assert hot.loads == []


def test_warm_cache_fails_if_the_values_are_not_stored(
    source: None, spare: SpareServers, settings: Settings
) -> None:
    """The cache is full."""
    server = spare("full", maxmemory="1", maxmemory_policy="noeviction")
    settings.SEKALI_CACHE_ALIAS, settings.SEKALI_CACHE_URL = "", server.url
    cached = CachedCounter(hot=lambda: [{"name": "a"}])
    cached.put()
    out, why = refused("warm_cache", cached.entry.name)
    assert out == f"{cached.entry.name}: 1 hot, 0 were cached, 0 are\n"
    assert "stores nothing" in why


@pytest.fixture
def no_database(cached: CachedCounter, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The database of this process does not answer."""
    connection.close()
    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict, "PORT", "9")
        yield
    connection.close()


def test_the_commands_say_that_the_database_is_down(no_database: None) -> None:
    """Without a traceback."""
    assert "inventory_product" in output_of("caches", "product")
    assert "database does not respond" in refused("caches", "--state")[1]
    assert refused("warm_cache", "product")[1].startswith("product cannot be loaded: ")
