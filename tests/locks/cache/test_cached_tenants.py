"""The cache in a project with tenants. ``tests/docs/test_tenants.py`` has django-tenants."""

from contextlib import contextmanager
from functools import partial

import pytest
from django.core.management import call_command
from django.db import connections, transaction
from django.utils.functional import lazy

from locks.cache import invalidation_records
from locks.cache.consistency_audit import audit
from locks.cache.warming import warm
from operations import operation
from operations.testing import drain
from sekali import tenants
from tests.lab.tenants import SEPARATE, SHARED, TENANT, Middleware, tenant
from tests.lab.waiting import PATIENCE
from tests.locks.cache.cached_counter import CachedCounter, make_due
from tests.locks.cache.cached_function import CounterFunction, declare, events

pytestmark = pytest.mark.slow


@pytest.fixture
def _scopes(settings):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]


@pytest.fixture
def schema(monkeypatch, settings):
    """``schema(name)`` switches the connection's schema, as django-tenants does."""
    db = connections["default"]
    monkeypatch.setattr(db, "schema_name", "public", raising=False)
    settings.PUBLIC_SCHEMA_NAME = "public"

    @contextmanager
    def enter(name):
        with monkeypatch.context() as patch:
            patch.setattr(db, "schema_name", name)
            yield

    return enter


@pytest.fixture(params=["scope", "schema", "key function", "lazy prefix", "alias"])
def enter(request, settings, cache_server):
    """Enters a tenant, in each way in which a project can have tenants."""
    own = SEPARATE | {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": cache_server.url}
    match request.param:
        case "scope":
            request.getfixturevalue("_scopes")
        case "schema":
            return request.getfixturevalue("schema")
        case "key function":
            settings.CACHES = {"default": SEPARATE}
        case "lazy prefix":
            settings.CACHES = {"default": SHARED | {"KEY_PREFIX": lazy(TENANT.get, str)()}}
        case "alias":
            settings.CACHES, settings.SEKALI_CACHE_ALIAS = {"default": SHARED, "own": own}, "own"
    return tenant


@pytest.fixture(params=["function", "entry"])
def either(request, counter):
    """A counter, whose ``cached`` is the function or the entry."""
    if request.param == "function":
        counter.cached = counter.get
    else:
        counter = CachedCounter(ttl=500, lease=500, in_transactions=True)
        counter.cached = counter.entry
    return counter


def read_both(counter, enter=tenant):
    return [enter(name)(counter.get)() for name in ("red", "blue")]


@pytest.mark.quick
def test_each_tenant_has_its_own_value_and_any_invalidation_reaches_all(either, enter):
    enter("red")(either.get)()
    either.put(value=2)
    assert read_both(either, enter) == read_both(either, enter) == [1, 2]
    assert len(either.loads) == 2
    invalidate = partial(either.cached.invalidate, name="a")
    clear = partial(call_command, "caches", "--clear", either.cached.on(name="a").entry)
    ways = enter("red")(invalidate), enter("public")(invalidate), invalidate, clear
    for value, way in enumerate(ways, start=3):
        either.put(value=value)
        way()
        assert read_both(either, enter) == [value, value]


@pytest.mark.usefixtures("_scopes")
def test_equal_scopes_in_two_schemas_share_nothing(counter, schema):
    with tenant("1"):
        read_both(counter, schema)
    assert len(counter.loads) == 2


@pytest.mark.usefixtures("_scopes")
def test_an_inherited_scope_fills_no_tenants_copy(counter):
    with tenant(""), tenants.inheriting("red"):
        counter.get()
    counter.put(value=2)
    assert read_both(counter) == [2, 2]


@pytest.mark.usefixtures("_scopes")
@pytest.mark.parametrize("scope", [TENANT.get, object])
def test_a_reader_without_a_valid_scope_bypasses_the_cache(either, caplog, monkeypatch, scope):
    monkeypatch.setattr(Middleware, "scope", staticmethod(scope))
    assert (either.get(), either.get(), len(either.loads)) == (1, 1, 2)
    [warning] = events(caplog, "cache_not_filled")
    assert "The tenant is unknown" in warning.reason


@pytest.mark.usefixtures("_scopes")
def test_scope_may_read_a_cached_value(counter, monkeypatch):
    company_of = declare(lambda host: host.upper())
    monkeypatch.setattr(Middleware, "scope", lambda _: company_of(TENANT.get()))
    assert read_both(counter) == read_both(counter)
    assert len(counter.loads) == 2


@pytest.mark.usefixtures("_scopes")
@pytest.mark.parametrize("atomic", [True, False])
def test_a_call_invalidates_its_arguments_for_all_tenants(database, counter, own_kinds, atomic):
    @operation("write", atomic=atomic, invalidates=[counter.get.on(name="{name}")])
    def write(name: str) -> None:
        counter.put(name, 2)

    read_both(counter)
    with tenant("red"):
        counter.get("b")
        write.enqueue("a")
        drain()
        counter.get("b")
    assert (read_both(counter), counter.loads.count("b")) == ([2, 2], 1)


@pytest.mark.usefixtures("_scopes")
def test_a_transaction_bypasses_the_copies_that_it_has_invalidated(either):
    read_both(either)
    with transaction.atomic():
        either.put(value=2)
        assert read_both(either) == [1, 1]
        either.cached.invalidate(name="a")
        assert read_both(either) == [2, 2]
        transaction.set_rollback(True)
    assert read_both(either) == [1, 1]


@pytest.mark.usefixtures("_scopes")
@pytest.mark.parametrize(("invalidates", "seen"), [(True, 2), (False, 1)])
def test_a_slow_reader_stores_no_old_copy(either, invalidates, seen):
    reader = either.held_up(tenant("red")(either.get))
    either.put(value=2)
    if invalidates:
        either.cached.invalidate(name="a")
    either.gate.set()
    assert (reader.result(PATIENCE), read_both(either)) == (1, [seen, 2])


@pytest.mark.usefixtures("_scopes")
def test_a_lost_invalidation_is_repaired_for_all_tenants_and_revisions(counter):
    older = CounterFunction(name="two-revisions")
    newer = CounterFunction(name="two-revisions", revision=2)
    read_both(older), read_both(newer), read_both(counter)
    counter.put(value=2)
    invalidation_records.record([newer.get.on(name="a").key({})])
    make_due()
    invalidation_records.apply_due()
    assert (read_both(older), read_both(newer), read_both(counter)) == ([2, 2], [2, 2], [1, 1])


@pytest.mark.usefixtures("_scopes")
def test_costs_do_not_grow_with_the_tenants(either, wire):
    def sent(action):
        wire.requests.clear()
        action()
        return [request.partition(b"HINCRBY")[0].count(b"sekali:1:") for request in wire.requests]

    costs = []
    for count in 1, 30:
        for number in range(count):
            tenant(str(number))(either.get)()
        hit = sent(tenant("0")(either.get))
        costs.append((hit, sent(partial(either.cached.invalidate, name="a"))))
    assert costs[0] == costs[1]
    assert list(map(len, costs[0])) == [1, 1]


@pytest.mark.usefixtures("_scopes")
def test_a_version_lasts_as_long_as_its_values_or_else_its_load(counter, cache_server):
    counter = CachedCounter(ttl=500, lease=100, jitter=0)
    with tenant("red"), cache_server.client() as client:
        assert (counter.get("a"), counter.get("missing")) == (1, None)
        [value] = client.keys("*:a!=*")
        [stored], [unused] = client.keys("*:a!version"), client.keys("*:missing!version")
        assert client.pexpiretime(value) <= client.pexpiretime(stored)
        assert 0 < client.ttl(unused) <= 100 < client.ttl(stored) <= 500


def test_the_audit_deletes_a_tenants_copy_that_differs(counter, schema, hasty_audit):
    counter = CachedCounter(ttl=500)
    read_both(counter, schema)
    counter.put(value=2)
    found = audit(sample=500)
    assert (found.compared[counter.entry.name], found.mismatched) == (2, {})
    assert read_both(counter, schema) == [2, 2]


def test_warming_loads_the_current_tenants_copies(counter, schema):
    counter = CachedCounter(ttl=500, hot=lambda: [{"name": "a"}])
    assert schema("red")(warm)(counter.entry).cached == 1
    counter.put(value=2)
    assert read_both(counter, schema) == [1, 2]
