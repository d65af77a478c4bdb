"""Comparison of a sample of cached values with their source.

It should never find a difference. A difference means that some code changes the source of a
value without an invalidation, or that an invalidation got lost for good.
"""

import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

from locks.cache import counters
from locks.cache.definition import EntryDefinition, definition_of, definitions
from locks.cache.errors import CacheUnavailable
from locks.cache.read_through import read_fresh
from locks.cache.server import CacheServer
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)

#: Seconds after which a different value is compared again. Between a commit and the delete
#: that follows it, a difference is normal.
GRACE = 1.0


@dataclass(frozen=True)
class Audit:
    """By name of the entry: how many values were compared, and how many were wrong."""

    compared: dict[str, int]
    mismatched: dict[str, int]


@dataclass(frozen=True)
class _Suspect:
    entry: EntryDefinition[Any]
    key: str
    raw: bytes


def audit(sample: int = 100) -> Audit:
    """Compare random values with their source, and delete the wrong ones.

    :param sample: number of random keys from the cache server; not all hold cached values
    """
    if not definitions:  # the project may have no cache server
        return Audit({}, {})
    compared: Counter[str] = Counter()
    mismatched: Counter[str] = Counter()
    try:
        suspects = []
        for key in sorted(set(CacheServer().random_keys(sample))):
            if (entry := definition_of(key)) and (raw := _served(entry, key)):
                compared[entry.name] += 1
                if _differs(entry, key, raw):
                    suspects.append(_Suspect(entry, key, raw))
        if suspects:
            time.sleep(GRACE)
        for suspect in suspects:
            if _delete_if_wrong(suspect):
                mismatched[suspect.entry.name] += 1
    except CacheUnavailable as error:
        log.warning("cache_audit_stopped", extra={"reason": str(error)})
    for name, number in compared.items():
        counters.add(name, {"audited": number, "mismatched": mismatched[name]})
    return Audit(dict(compared), dict(mismatched))


def _delete_if_wrong(suspect: _Suspect) -> bool:
    """Delete the value if the cache still has it and it still differs from the source."""
    entry, key = suspect.entry, suspect.key
    if _served(entry, key) != suspect.raw or not _differs(entry, key, suspect.raw):
        return False
    log.error("wrong_value_deleted", extra={"key": key})
    CacheServer().delete([key])
    return True


def _served(entry: EntryDefinition[Any], key: str) -> bytes | None:
    """What readers may get for the key, as it is stored: an invalidation deletes stale copies, too.

    :raises CacheUnavailable: the server does not answer
    """
    return read_fresh(entry, [key], stale=True).get(key)


def _differs(entry: EntryDefinition[Any], key: str, raw: bytes) -> bool:
    dimensions = entry.keys.parsed(key)
    assert dimensions is not None
    (truth,) = entry.load_from_source([dimensions])
    server = CacheServer()
    try:
        cached = server.decoded(raw.partition(b"\n")[2])
    except Exception:  # noqa: BLE001  (other code wrote it; a reader treats it as missing)
        return True
    return bool(cached != server.decoded(server.encoded(truth)))
