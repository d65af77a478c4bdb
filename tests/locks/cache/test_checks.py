"""System checks of the cache."""

from enum import Enum
from typing import Any, cast

import pytest
from django.core.checks import run_checks
from pytest_django import Settings

from config.server_settings import CACHES
from locks.cache.checks import check_cache
from locks.cache.metrics import shared_totals
from locks.cache.server import CacheServer
from tests.locks.cache.cached_function import declare

OPTIONS = cast("dict[str, Any]", CACHES["default"]["OPTIONS"])
SERIALIZERS = "django_redis.serializers"
JSON = {"SERIALIZER": f"{SERIALIZERS}.json.JSONSerializer"}
#: Also the default of django-redis.
PICKLE = "locks.E012"


def ids() -> list[str | None]:
    return [message.id for message in check_cache(None)]


def test_the_settings_of_this_project_pass() -> None:
    assert ids() == []


@pytest.mark.parametrize(
    ("cache", "id"),
    [
        ({"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}, "locks.E010"),
        ({"OPTIONS": {**JSON, "CONNECTION_POOL_KWARGS": {"retry": None}}}, "locks.E011"),
        (
            {"OPTIONS": {**JSON, "SOCKET_TIMEOUT": 1, "SOCKET_CONNECT_TIMEOUT": 1}},
            "locks.W010",
        ),
        ({"OPTIONS": {**OPTIONS, "SERIALIZER": f"{SERIALIZERS}.pickle.PickleSerializer"}}, PICKLE),
        ({"OPTIONS": {name: OPTIONS[name] for name in OPTIONS if name != "SERIALIZER"}}, PICKLE),
    ],
)
def test_an_unsuitable_cache_is_refused(settings: Settings, cache: dict[str, Any], id: str) -> None:
    settings.CACHES = {"default": {**CACHES["default"], **cache}}
    settings.SEKALI_CACHE_ALIAS = ""
    assert ids() == []
    settings.SEKALI_CACHE_ALIAS = "default"
    assert ids() == [id]


class Account:
    def plan(self): ...

    @classmethod
    def current(cls): ...

    @staticmethod
    def fare(cls): ...  # noqa: PLW0211


class Size(Enum):
    def seats(self): ...


def test_a_method_is_reported_unless_its_instance_can_be_part_of_a_key(own_entries):
    for function in Account.plan, Account.current.__func__, Account.fare, Size.seats, ids:
        declare(function)
    found = [each.msg.split()[0] for each in run_checks(tags=["locks"]) if each.id == "locks.W011"]
    assert found == [f"{__name__}.Account.plan", f"{__name__}.Account.current"]


@pytest.mark.parametrize("protocol", [2, 3])
def test_an_alias_may_use_either_protocol(counter, cache_server, settings, protocol):
    location = f"{cache_server.url}?protocol={protocol}"
    options = OPTIONS | {"CONNECTION_POOL_KWARGS": {}}
    settings.CACHES = {"default": CACHES["default"] | {"LOCATION": location, "OPTIONS": options}}
    settings.SEKALI_CACHE_ALIAS = "default"
    read = declare(lambda: 1, name="one")
    for step in read, read, read.invalidate, read, CacheServer().send_counts:
        step()
    assert shared_totals()["one"].items() >= {"hit": 1, "filled": 2}.items()
