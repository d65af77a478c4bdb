"""The names that keys have on the server, if ``SEKALI_CACHE_ALIAS`` may separate tenants.

A worker repeats an invalidation without the writer's tenant, so a name must not depend on the
tenant. The keys of cached functions therefore bypass the ``KEY_FUNCTION``, whose result is already
part of their hash. An entry's keys don't, because nothing else would keep its tenants apart.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from locks.cache.definition import EntryDefinition, definitions
from locks.cache.keys import name_of

#: What begins a key on the server, unless ``SEKALI_CACHE_ALIAS`` decides that.
_OWN_PREFIX = "sekali:1:"
own_name: Callable[[str], str] = _OWN_PREFIX.__add__

#: What the ``KEY_FUNCTION`` has returned for each entry's name at the entry's first use.
_first_names: WeakKeyDictionary[EntryDefinition[object], str] = WeakKeyDictionary()


def name_on_server(make_key: Callable[[str], str], key: str) -> str:
    name = name_of(key)
    if name != key and (entry := definitions.get(name)):
        if entry.is_function:
            return own_name(key)
        current = make_key(name)
        if _first_names.setdefault(entry, current) != current:
            entry.warn_once(
                "cache_keys_depend_on_tenant",
                "The keys of SEKALI_CACHE_ALIAS vary, so a worker can't repeat a lost "
                "invalidation. Use @cached, or give the entry the tenant as an argument and "
                "name a cache without a KEY_FUNCTION.",
            )
    return make_key(key)
