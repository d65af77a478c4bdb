"""Cache warming: loading frequently used values before somebody asks for them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from locks.cache import groups, tenants
from locks.cache.entry import CacheEntry
from locks.cache.read_through import read_fresh
from locks.cache.server import CacheServer

#: Number of values that are loaded together.
BATCH = 100


@dataclass(frozen=True)
class Warmed:
    """The result of warming one cache entry, as numbers of values.

    :param hot: the values that the entry's ``hot`` function lists
    :param before: those that were cached before warming
    :param cached: those that were cached after warming
    :param nothing: those that don't exist in the source, if the entry doesn't cache their absence.
        With ``memory://`` every value counts here
    """

    hot: int = 0
    before: int = 0
    cached: int = 0
    nothing: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether all hot values are cached.

        If not, the cache refuses to store, or a value was invalidated meanwhile.
        """
        return self.cached >= self.hot - self.nothing


def warm(entry: CacheEntry[Any]) -> Warmed:
    """Load the hot values of an entry that are not cached for the current tenant.

    :raises CacheUnavailable: the cache does not answer, so nothing was loaded
    :raises Overloaded: too many loads are running
    """
    assert entry.hot is not None
    tenant = tenants.current()
    hot = {groups.variant(entry.key(**each), tenant): each for each in entry.hot()}
    if CacheServer().stores_nothing:
        entry.get_many(hot.values())  # a test should still see a loader's error
        return Warmed(hot=len(hot), nothing=len(hot))
    keys = list(hot)
    before = cached = nothing = 0
    for first in range(0, len(keys), BATCH):
        batch = keys[first : first + BATCH]
        before += len(read_fresh(entry, batch))
        nothing += _load(entry, [hot[key] for key in batch])
        cached += len(read_fresh(entry, batch))
    return Warmed(len(keys), before, cached, nothing)


def _load(entry: CacheEntry[Any], many: Sequence[Mapping[str, Any]]) -> int:
    """Load values through the cache. Returns how many do not exist and are not cached."""
    values = entry.get_many(many)
    return 0 if entry.negative else sum(value is None for value in values)
