"""Which Redis leases and the cache use by default, and what happens without one."""

import pytest
from django.core.exceptions import ImproperlyConfigured

from locks import Lease
from locks.cache import cached
from locks.cache.definition import definitions
from locks.leases.checks import check_lease_server
from operations import Dependency
from operations.http.rate_limits import count_write
from operations.operators.diagnostics.checks.refused_servers import refusals
from operations.operators.diagnostics.doctor import servers, work
from tests.sekali.configuring import environ, project

__all__ = ["environ"]


def chosen(**settings):
    found = project(**settings)
    return {found.LOCKS_URL, found.CACHE_URL}


@pytest.mark.parametrize("url", ["redis://:pw@a:6380/3", "rediss://a/0?ssl_cert_reqs=CERT_NONE"])
def test_a_redis_broker_is_the_default(environ, url):
    options = {"visibility_timeout": 60}
    assert chosen(CELERY_BROKER_URL=url, CELERY_BROKER_TRANSPORT_OPTIONS=options) == {url}
    environ["CELERY_BROKER_URL"] = url
    assert chosen() == chosen(CELERY_BROKER_URL="redis://localhost") == {url}
    environ["CELERY_BROKER_URL"] = "amqp://b"
    assert chosen(CELERY_BROKER_URL=url) == {""}


@pytest.mark.parametrize(
    ("url", "options"),
    [
        (None, None),
        ("amqp://a", {}),
        ("sentinel://a:26379", {}),
        ("redis://a;redis://b", {}),
        (["redis://a", "redis://b"], {}),
        ("redis://a", {"global_keyprefix": "staging"}),
        ("redis://a?global_keyprefix=staging", {}),
    ],
)
def test_any_other_broker_gives_no_default(environ, url, options):
    assert chosen(CELERY_BROKER_URL=url, CELERY_BROKER_TRANSPORT_OPTIONS=options) == {""}


@pytest.fixture
def _no_redis(settings):
    settings.SEKALI_LOCKS_URL = settings.SEKALI_CACHE_URL = settings.SEKALI_CACHE_ALIAS = ""
    settings.SEKALI_BROKER_URL = "memory://"


@pytest.mark.usefixtures("_no_redis")
def test_without_redis_the_first_use_names_the_setting():
    lease, read = Lease("a", ttl=30, wait=30), cached(ttl=30, name="without-redis")(lambda: 1)
    del definitions["without-redis"]
    for use in lease.acquire, read, read.invalidate, read.invalidate_all:
        with pytest.raises(ImproperlyConfigured, match="SEKALI_REDIS_URL"):
            use()


@pytest.mark.usefixtures("_no_redis", "own_kinds")
def test_without_redis_the_rest_works(settings, monkeypatch, admin_client):
    monkeypatch.setattr(servers, "uses_cache", lambda: False)
    assert check_lease_server(None) == [*refusals(besides=["DATABASE_URL"])] == []
    assert not [*servers.check_layout(), *servers.check_clocks(), *work.check_leases()]
    assert not [each for each in servers.check_cache() if not each.advice]
    settings.SEKALI_RATE_LIMIT = 1
    assert [count_write(7, "without-redis") is None for _ in range(2)] == [True, False]
    service = Dependency("without-redis", connect_timeout=1, total_timeout=1)
    assert service.breaker_state().state == "closed"
    assert b"SEKALI_REDIS_URL" in admin_client.get("/admin/locks/leaserow/").content
