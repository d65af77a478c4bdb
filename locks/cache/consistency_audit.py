"""An audit that compares cached values with their source.

The audit should never find a difference. A difference means that some code changes the source
without invalidating the value, or that an invalidation was lost for good.
"""

import time
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from locks.cache import counters
from locks.cache.definition import EntryDefinition, definition_of, definitions
from locks.cache.errors import CacheUnavailable
from locks.cache.metrics import shared_totals
from locks.cache.read_through import read_fresh
from locks.cache.server import CacheServer
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)

#: Seconds after which a different value is compared again. Between a commit and the delete
#: that follows it, a difference is normal.
GRACE = 1.0


@dataclass(frozen=True)
class Audit:
    """The numbers of compared and of wrong values, by the name of their cache entry."""

    compared: dict[str, int]
    mismatched: dict[str, int]


@dataclass(frozen=True)
class _Suspect:
    entry: EntryDefinition[Any]
    key: str
    raw: bytes


class Comparison:
    """Compares values with their source, and deletes those that still differ a moment later.

    Its methods raise :class:`CacheUnavailable`, and whatever a loader raises.
    """

    def __init__(self) -> None:
        #: ``compared`` and ``mismatched`` count values by the name of their cache entry.
        self.compared: Counter[str] = Counter()
        self.mismatched: Counter[str] = Counter()
        #: The values that have differed once, for :meth:`delete_wrong_values`.
        self.suspects: list[_Suspect] = []

    def compare(self, entry: EntryDefinition[Any], keys: Sequence[str]) -> None:
        """Compare the keys' cached values with the source, and add differences to ``suspects``.

        A key is skipped unless the cache has a value for it that readers may still get.
        """
        served = read_fresh(entry, keys, stale=True)
        truths = _load(entry, served)
        for (key, raw), truth in zip(served.items(), truths, strict=True):
            if _differs(raw, truth):
                self.suspects.append(_Suspect(entry, key, raw))
        if served:
            self.compared[entry.name] += len(served)
            counters.add(entry.name, {"audited": len(served)})

    def compare_sample(self, size: int, skipped: Container[str] = ()) -> None:
        """Compare the values among ``size`` random keys, and delete the wrong ones.

        :param skipped: the names of entries whose values are left alone
        """
        for key in sorted(set(CacheServer().random_keys(size))):
            if (entry := definition_of(key)) and entry.name not in skipped:
                self.compare(entry, [key])
        self.delete_wrong_values()

    def delete_wrong_values(self) -> None:
        """Compare the values that differed once more, and delete those that are still wrong."""
        suspects, self.suspects = self.suspects, []
        if suspects:
            time.sleep(GRACE)
        for suspect in suspects:
            entry, key, raw = suspect.entry, suspect.key, suspect.raw
            if _served(entry, key) == raw and _differs(raw, *_load(entry, [key])):
                log.error("wrong_value_deleted", extra={"key": key})
                CacheServer().delete([key])
                self.mismatched[entry.name] += 1
                counters.add(entry.name, {"mismatched": 1})


def audit(sample: int = 100) -> Audit:
    """Compare random values with their source, and delete the wrong ones.

    :param sample: number of random keys from the cache server; not all hold cached values
    """
    if not definitions:  # such a project may have no cache server to ask
        return Audit({}, {})
    comparison = Comparison()
    try:
        totals = shared_totals()
        skipped = {
            name for name, entry in definitions.items() if _is_skipped(entry, totals.get(name, {}))
        }
        comparison.compare_sample(sample, skipped)
    except CacheUnavailable as error:
        log.warning("cache_audit_stopped", extra={"reason": str(error)})
    return Audit(dict(comparison.compared), dict(comparison.mismatched))


def _is_skipped(entry: EntryDefinition[Any], totals: Mapping[str, int]) -> bool:
    """Return whether the periodic audit skips a cache entry.

    An entry that nothing invalidates is skipped, because its values may differ from the source
    until they expire. An entry with a slow loader is skipped, because the check would cost too
    much.
    """
    is_invalidated = entry.invalidated_by or totals.get("invalidated") or totals.get("reapplied")
    is_slow = totals.get("load_us", 0) > counters.SLOW_LOAD_US * totals.get("load", 0)
    return is_slow or not is_invalidated


def _served(entry: EntryDefinition[Any], key: str) -> bytes | None:
    """Return the stored bytes that readers may get for the key, or None.

    Expired values that may still be served count too, because an invalidation also deletes those.

    :raises CacheUnavailable: the server does not answer
    """
    return read_fresh(entry, [key], stale=True).get(key)


def _load(entry: EntryDefinition[Any], keys: Iterable[str]) -> Sequence[Any]:
    many = [dimensions for key in keys if (dimensions := entry.keys.parsed(key)) is not None]
    return entry.load_from_source(many)


def _differs(raw: bytes, truth: Any) -> bool:
    server = CacheServer()
    try:
        cached = server.decoded(raw.partition(b"\n")[2])
    except Exception:  # noqa: BLE001  (other code wrote it; a reader treats it as missing)
        return True
    return bool(cached != server.decoded(server.encoded(truth)))
