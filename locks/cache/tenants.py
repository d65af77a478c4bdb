"""Separates the tenants of ``@cached`` as the project's default Django cache does.

A tenant is represented by the key that this cache makes from a fixed text.
"""

from functools import cache

from django.core.cache import DEFAULT_CACHE_ALIAS, BaseCache, caches
from django.core.cache.backends.base import default_key_func
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from sekali.conf import conf
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def current() -> str:
    """Return the caller's tenant. Raises whatever the project's ``KEY_FUNCTION`` raises."""
    return str(_default_cache().make_key("sekali"))


def current_if_any() -> str | None:
    """Return the caller's tenant, or None if the project's ``KEY_FUNCTION`` fails without one."""
    try:
        return current()
    except Exception:  # noqa: BLE001
        return None


def only_one() -> str | None:
    """Return the tenant of all callers, or None if the project may have several."""
    return None if _may_separate(_default_cache()) else current()


def _may_separate(backend: BaseCache) -> bool:
    is_inherited = type(backend).make_key is BaseCache.make_key
    return not is_inherited or backend.key_func is not default_key_func


@cache
def _default_cache() -> BaseCache:
    """Return one backend for all threads, since ``caches[...]`` would slow every hit down."""
    backend = caches[DEFAULT_CACHE_ALIAS]
    has_scopes = any(hasattr(import_string(path), "scope") for path in conf.SEKALI_MIDDLEWARE)
    if has_scopes and not _may_separate(backend):
        reason = (
            "SEKALI_MIDDLEWARE supplies a scope, but the default cache has no KEY_FUNCTION, so "
            "tenants share @cached values. Pass the tenant as an argument, or set KEY_FUNCTION."
        )
        log.warning("tenants_share_cached_values", extra={"reason": reason})
    return backend


def _forget(setting: str, **_: object) -> None:
    if setting in ("CACHES", "SEKALI_MIDDLEWARE"):
        _default_cache.cache_clear()


setting_changed.connect(_forget)
