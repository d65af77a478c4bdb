"""System checks that reject an unsuitable ``SEKALI_CACHE_ALIAS`` at start-up."""

from collections.abc import Sequence
from typing import Any, cast

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.core.cache import caches
from django.utils.module_loading import import_string

from locks.cache.definition import definitions
from sekali import lazy
from sekali.conf import conf
from sekali.in_memory import is_in_memory

_BACKEND = "django_redis.cache:RedisCache"
#: The default serializer of django-redis.
_PICKLE = "django_redis.serializers.pickle.PickleSerializer"


def check_cache(
    app_configs: Sequence[AppConfig] | None,  # noqa: ARG001
    **_kwargs: Any,
) -> list[checks.CheckMessage]:
    alias = conf.CACHE_ALIAS
    if not alias or not definitions or is_in_memory(conf.CACHE_URL):
        return []
    if alias not in settings.CACHES or not lazy.is_instance(caches[alias], _BACKEND):
        return [
            checks.Error(
                f"The cache {alias!r} is not django_redis.cache.RedisCache.",
                hint="The cache needs a server that runs Lua scripts: Redis 7.0, or Valkey.",
                id="locks.E010",
            )
        ]
    cache = cast("dict[str, Any]", settings.CACHES[alias])
    options = cache.get("OPTIONS", {})
    found: list[checks.CheckMessage] = []
    if not options.get("SOCKET_TIMEOUT") or not options.get("SOCKET_CONNECT_TIMEOUT"):
        found.append(
            checks.Error(
                f"The cache {alias!r} has no time-outs: a frozen server would block its readers.",
                hint="Set SOCKET_TIMEOUT and SOCKET_CONNECT_TIMEOUT in its OPTIONS.",
                id="locks.E011",
            )
        )
    serializer = import_string(options.get("SERIALIZER", _PICKLE))
    if issubclass(serializer, import_string(_PICKLE)):
        found.append(
            checks.Error(
                f"The cache {alias!r} stores pickles: anyone who can write to it can run code.",
                hint='Set SERIALIZER="django_redis.serializers.json.JSONSerializer" in OPTIONS.',
                id="locks.E012",
            )
        )
    if "retry" not in options.get("CONNECTION_POOL_KWARGS", {}):
        found.append(
            checks.Warning(
                f"The cache {alias!r} tries to connect many times before it gives up.",
                hint="Its OPTIONS need CONNECTION_POOL_KWARGS with retry=Retry(NoBackoff(), 0).",
                id="locks.W010",
            )
        )
    return found
