"""A cache whose values cannot stay wrong for long.

Values are declared with :func:`cached` or :class:`CacheEntry`, and invalidated after the
commit that changes their source. A value that was read before an invalidation cannot be
stored after it. An invalidation that got lost is repeated within seconds. Without the cache
server all answers are still right, only slower.

Start with ``read_through`` for a read, and with ``invalidation`` for a change.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from locks.cache.decorator import cached
    from locks.cache.entry import CacheEntry, entries
    from locks.cache.errors import Overloaded
    from locks.cache.invalidation import invalidate
    from locks.cache.invalidation_target import Target
else:
    _HOMES = ("errors", "entry", "invalidation", "invalidation_target", "decorator")
    __getattr__ = lazy.exports(__name__, *_HOMES)

__all__ = ["CacheEntry", "Overloaded", "Target", "cached", "entries", "invalidate"]
