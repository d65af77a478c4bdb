"""``@cached`` in a project with tenants. ``tests/docs/test_tenants.py`` has django-tenants."""

import pytest
from django.db import connection
from django.utils.functional import lazy

from locks.cache.definition import definitions
from locks.cache.keys import name_of
from locks.cache.server import CacheServer
from operations import operation
from operations.testing import drain
from tests.lab.tenants import SEPARATE, SHARED, TENANT, tenant
from tests.locks.cache.cached_counter import CachedCounter
from tests.locks.cache.cached_function import events

pytestmark = pytest.mark.slow


class Tenant:
    def scope(self):
        return TENANT.get()

    capture = scope

    def around(self, _claim, captured):
        return tenant(captured)


def read_both(counter):
    return [tenant(name)(counter.get)() for name in ("red", "blue")]


@pytest.mark.parametrize(("backend", "loads", "warnings"), [(SEPARATE, 2, 0), (SHARED, 1, 1)])
def test_tenants_are_separate_or_one_warning_says_so(
    counter, settings, caplog, backend, loads, warnings
):
    settings.CACHES, settings.SEKALI_MIDDLEWARE = {"default": backend}, [f"{__name__}.Tenant"]
    assert read_both(counter) == read_both(counter)
    assert len(counter.loads) == loads
    assert len(events(caplog, "tenants_share_cached_values")) == warnings


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("is_known", [True, False])
def test_a_call_invalidates_for_its_tenant_or_else_for_all(
    database, counter, own_kinds, settings, atomic, is_known
):
    settings.CACHES = {"default": SEPARATE}
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"] if is_known else []

    @operation("write", atomic=atomic, invalidates=[counter.get.on(name="{name}")])
    def write(name: str) -> None:
        with tenant("red"):
            counter.put(name, 2)

    read_both(counter)
    with tenant("red"):
        write.enqueue("a")
    drain()
    assert read_both(counter) == [2, 1 if is_known else 2]


def test_a_lazy_key_prefix_may_be_a_tenant_too(counter, settings):
    settings.CACHES = {"default": SHARED | {"KEY_PREFIX": lazy(TENANT.get, str)()}}
    read_both(counter)
    counter.put(value=2)
    with tenant("public"):
        CacheServer().delete([counter.get.on().key_for(None, {})])
    assert read_both(counter) == [2, 2]


@pytest.fixture(params=["default", "other"])
def _separating_alias(request, settings, cache_server):
    own = SEPARATE | {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": cache_server.url}
    settings.CACHES, settings.SEKALI_CACHE_ALIAS = (
        {"default": SHARED, request.param: own},
        request.param,
    )


@pytest.mark.usefixtures("_separating_alias")
def test_invalidations_reach_the_tenants_of_an_alias(counter, monkeypatch):
    read_both(counter)
    counter.put(value=2)
    key = tenant("red")(counter.get.on().key)({})
    with tenant("public"), monkeypatch.context() as patch:
        patch.delitem(definitions, name_of(key))  # as in a worker that lacks the function
        CacheServer().delete([key])
    assert read_both(counter) == [2, 1]
    counter.put(value=3)
    tenant("red")(counter.get.invalidate_all)()
    assert read_both(counter) == [3, 3]


@pytest.mark.usefixtures("_separating_alias")
@pytest.mark.parametrize(("second", "warnings"), [("blue", 1), ("red", 0)])
def test_an_entry_warns_of_an_alias_with_tenants(counter, caplog, second, warnings):
    entry = CachedCounter()
    for name in "red", second, second:
        tenant(name)(entry.get)()
    assert len(events(caplog, "cache_keys_depend_on_tenant")) == warnings


@pytest.mark.parametrize("has_schemas", [True, False])
def test_django_tenants_is_warned_of_shared_values_even_without_middleware(
    counter, settings, caplog, monkeypatch, has_schemas
):
    settings.CACHES = {"default": SHARED}
    if has_schemas:
        monkeypatch.setattr(connection, "schema_name", "red", raising=False)
    counter.get()
    assert len(events(caplog, "tenants_share_cached_values")) == has_schemas
