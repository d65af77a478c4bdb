"""System checks of the lease server."""

from collections.abc import Callable

import pytest
from django.core.checks import Error, run_checks
from pytest_django import Settings
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import Lab, ValkeyServer


def found() -> list[str | None]:
    return [message.id for message in run_checks(tags=["locks"])]


def cache_at(url: str | list[str]) -> dict[str, dict[str, object]]:
    """Settings of a cache that pass all checks of the cache."""
    options = {
        "SOCKET_TIMEOUT": 0.25,
        "SOCKET_CONNECT_TIMEOUT": 0.25,
        "SERIALIZER": "django_redis.serializers.json.JSONSerializer",
        "CONNECTION_POOL_KWARGS": {"retry": Retry(NoBackoff(), 0)},
    }
    return {
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": url,
            "OPTIONS": options,
        }
    }


@pytest.fixture(autouse=True)
def _cache_elsewhere(settings: Settings) -> None:
    settings.CACHES = cache_at("redis://localhost:1/0")


def test_a_suitable_server_passes(locks: ValkeyServer) -> None:
    assert found() == []


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_a_server_that_can_evict_is_refused(
    spare: Callable[..., ValkeyServer], settings: Settings, policy: str
) -> None:
    settings.SEKALI_LOCKS_URL = spare("evicting", maxmemory_policy=policy).url
    (message,) = run_checks(tags=["locks"])
    assert isinstance(message, Error)
    assert message.id == "locks.E004"
    assert policy in message.msg


def test_a_database_shared_with_the_cache_causes_a_warning(
    locks: ValkeyServer, settings: Settings
) -> None:
    settings.CACHES = cache_at(locks.url)
    assert found() == ["locks.W001"]
    elsewhere = locks.url.removesuffix("/0") + "/1"
    settings.CACHES = cache_at([elsewhere])
    assert found() == []


def test_a_cluster_is_refused(
    lab: Lab, spare: Callable[..., ValkeyServer], settings: Settings
) -> None:
    # By default its nodes talk at a port that an outgoing connection may have.
    port = str(lab.port())
    settings.SEKALI_LOCKS_URL = spare("cluster", cluster_enabled="yes", cluster_port=port).url
    assert found() == ["locks.E006"]


def test_commands_work_while_the_server_is_down(settings: Settings) -> None:
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    assert found() == []


@pytest.mark.parametrize(
    ("name", "value", "id"),
    [
        ("SEKALI_LOCKS_BACKEND", "mongo", "locks.E001"),
        ("SEKALI_LOCKS_TIMEOUT", 0, "locks.E003"),
    ],
)
def test_wrong_settings_are_reported(settings: Settings, name: str, value: object, id: str) -> None:
    setattr(settings, name, value)
    assert found() == [id]


def test_the_postgres_backend_needs_no_lease_server(settings: Settings) -> None:
    settings.SEKALI_LOCKS_BACKEND = "postgres"
    settings.SEKALI_LOCKS_URL = ""
    assert found() == []


def test_one_url_for_everything_is_accepted(spare, settings):
    url = spare("for-everything", maxmemory_policy="volatile-lru").url
    settings.SEKALI_LOCKS_URL = settings.SEKALI_REDIS_URL = url
    settings.CACHES = cache_at(url)
    assert found() == []


def test_a_server_that_evicts_only_expiring_keys_causes_a_warning(spare, settings):
    settings.SEKALI_LOCKS_URL = spare("managed", maxmemory_policy="volatile-lru").url
    assert found() == ["locks.W002"]


@pytest.mark.parametrize(("database", "expected"), [(1, ["locks.W001"]), (2, [])])
def test_the_databases_behind_a_socket_are_told_apart(settings, tmp_path, database, expected):
    settings.SEKALI_LOCKS_URL = f"unix://{tmp_path}/s?db=1"
    settings.CACHES = cache_at(f"unix://{tmp_path}/s?db={database}")
    assert found() == expected
