"""Separates the tenants of ``@cached`` as the project's default Django cache does.

A tenant is represented by the key that this cache makes from a fixed text. If the cache of
``SEKALI_CACHE_ALIAS`` may separate tenants too, its key is added.
"""

from functools import cache

from django.core.cache import DEFAULT_CACHE_ALIAS, BaseCache, caches
from django.core.cache.backends.base import default_key_func
from django.core.signals import setting_changed
from django.db import connection
from django.utils.module_loading import import_string

from sekali.conf import conf
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def current() -> str:
    """Return the caller's tenant. Raises whatever the project's ``KEY_FUNCTION`` raises."""
    return "\n".join([str(backend.make_key("sekali")) for backend in _backends()])


def current_if_any() -> str | None:
    """Return the caller's tenant, or None if the project's ``KEY_FUNCTION`` fails without one."""
    try:
        return current()
    except Exception:  # noqa: BLE001
        return None


def only_one() -> str | None:
    """Return the tenant of all callers, or None if the project may have several."""
    return None if any(map(may_separate, _backends())) else current()


def may_separate(backend: BaseCache) -> bool:
    """Return whether the cache's keys may depend on the caller."""
    has_lazy_prefix = type(backend.key_prefix) is not str
    is_inherited = type(backend).make_key is BaseCache.make_key
    return has_lazy_prefix or not is_inherited or backend.key_func is not default_key_func


@cache
def _backends() -> list[BaseCache]:
    """Return the same backends to all threads, since ``caches[...]`` would slow every hit down."""
    backends, alias = [caches[DEFAULT_CACHE_ALIAS]], conf.CACHE_ALIAS
    if alias != DEFAULT_CACHE_ALIAS and alias in caches.settings and may_separate(caches[alias]):
        backends.append(caches[alias])
    has_scopes = any(hasattr(import_string(path), "scope") for path in conf.SEKALI_MIDDLEWARE)
    has_schemas = hasattr(connection, "schema_name")  # django-tenants
    if (has_scopes or has_schemas) and not any(map(may_separate, backends)):
        reason = (
            "The project has tenants, but the default cache has no KEY_FUNCTION, so "
            "tenants share @cached values, except those of functions that take the tenant as an "
            "argument. Check each function, or set KEY_FUNCTION."
        )
        log.warning("tenants_share_cached_values", extra={"reason": reason})
    return backends


def _forget(setting: str, **_: object) -> None:
    if setting in ("CACHES", "CACHE_ALIAS", "SEKALI_CACHE_ALIAS", "SEKALI_MIDDLEWARE"):
        _backends.cache_clear()


setting_changed.connect(_forget)
