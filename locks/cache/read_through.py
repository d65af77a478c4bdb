"""Reading through the cache: look for values there, and load the missing ones.

A returned value is never older than an invalidation that was acknowledged before the read
began:

- A value found in the cache was there during the read, and an invalidation deletes it.
- A value loaded by this reader was loaded during the read. Its loader also reads values of
  other entries from their source, so that their ages do not add up.
- A value loaded by another reader is only taken from the cache. It was stored there only
  because its token was still present. The token was set before the load, and every
  invalidation deletes it.
"""

import os
import random
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from locks.cache import counters, in_transactions, stored_value
from locks.cache.definition import EntryDefinition
from locks.cache.errors import CacheUnavailable, Overloaded
from locks.cache.keys import MAX_LENGTH
from locks.cache.load_limits import (
    extra_slot,
    is_loading,
    process_slot,
    shared_slot,
    slot_without_cache,
)
from locks.cache.server import AlreadyLoaded, CacheServer, Fill, LoadGranted, LoadRunning
from locks.cache.stored_value import StoredValue
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)

Entry = EntryDefinition[Any]
#: The loader's arguments for each cache key.
Wanted = dict[str, dict[str, Any]]
#: Values by key.
Found = dict[str, Any]

#: The first and the longest polling interval, in seconds, while a reader waits for another's load.
_FIRST_PAUSE, _LONGEST_PAUSE = 0.005, 0.05
#: The limit on polls per second for all waiting readers of a process together. More polling would
#: starve the thread that loads.
_MOST_LOOKS = 1000
#: The readers in this process that are waiting for another reader to load a value, each by its
#: random token. The more of them there are, the less often each polls the cache server.
_waiting: set[str] = set()
os.register_at_fork(after_in_child=_waiting.clear)


def read(entry: Entry, wanted: Wanted) -> Found:
    """Return the values of all wanted keys, from the cache or else from their source.

    :raises Overloaded: too many loads are running
    """
    server = CacheServer()
    if is_loading() or server.stores_nothing:
        return _bypass(entry, server, wanted)
    if not in_transactions.is_open():
        return _read(entry, server, wanted)
    bypassed = {key: wanted[key] for key in in_transactions.bypassed(entry, wanted)}
    found = _bypass(entry, server, bypassed) if bypassed else {}
    rest = {key: wanted[key] for key in wanted if key not in found}
    return found | _read(entry, server, rest) if rest else found


def _bypass(entry: Entry, server: CacheServer, wanted: Wanted) -> Found:
    counters.add(entry.name, {"bypassed": len(wanted)})
    return _load(entry, server, wanted)


def _read(entry: Entry, server: CacheServer, wanted: Wanted) -> Found:
    if max(map(len, wanted)) > MAX_LENGTH:
        with process_slot():
            return _load(entry, server, wanted)
    started = time.perf_counter()
    try:
        raws, version = server.read(list(wanted), entry.version_key)
    except CacheUnavailable:
        return _load_without_cache(entry, server, wanted)
    found: Found = {}
    expired: dict[str, StoredValue] = {}
    for key, raw in zip(wanted, raws, strict=True):
        if value := stored_value.parse(raw, version):
            if value.is_fresh(entry.longest_ttl):
                _decode_into(found, key, value, server)
            elif value.may_be_served(entry.stale):
                expired[key] = value
    counters.add(entry.name, {"read": 1, "read_us": _us_since(started), "hit": len(found)})
    if len(found) < len(wanted):
        missing = {key: wanted[key] for key in wanted if key not in found}
        if in_transactions.may_store():
            found |= _load_or_wait(entry, server, missing, expired)
        else:  # load without a token, so that no reader waits for values that won't be stored
            counters.add(entry.name, {"miss": len(missing)})
            with extra_slot():
                found |= _load(entry, server, missing)
    return found


def read_fresh(entry: Entry, keys: Sequence[str], *, stale: bool = False) -> dict[str, bytes]:
    """Return the stored bytes of each key that has a fresh value in the cache.

    :param stale: also return values that have expired but may still be served
    :raises CacheUnavailable: the server does not answer
    """
    raws, version = CacheServer().read(keys, entry.version_key)
    found: dict[str, bytes] = {}
    for key, raw in zip(keys, raws, strict=True):
        value = stored_value.parse(raw, version)
        if raw is None or value is None:
            continue
        if value.is_fresh(entry.longest_ttl) or (stale and value.may_be_served(entry.stale)):
            found[key] = raw
    return found


def _load_or_wait(
    entry: Entry, server: CacheServer, wanted: Wanted, expired: Mapping[str, StoredValue]
) -> Found:
    """Load the missing values, or wait while other readers load them."""
    found: Found = {}
    missing = dict(wanted)
    token = secrets.token_hex(16)
    started = time.monotonic()
    pause = _FIRST_PAUSE
    try:
        while missing:
            asked = time.monotonic()
            versions = _ask_to_load(entry, server, missing, token, found)
            if versions:
                granted = {key: missing.pop(key) for key in versions}
                found |= _load_and_store(entry, server, granted, versions, token, asked, expired)
            elif missing:
                if time.monotonic() - started >= entry.wait:
                    break
                _waiting.add(token)
                seconds = max(pause, len(_waiting) / _MOST_LOOKS)
                time.sleep(seconds * random.uniform(0.5, 1))  # noqa: S311
                pause = min(_LONGEST_PAUSE, pause * 1.5)
    except CacheUnavailable:
        return found | _load_without_cache(entry, server, missing)
    finally:
        _waiting.discard(token)
    if pause > _FIRST_PAUSE:
        waited = int((time.monotonic() - started) * 1_000_000)
        counters.add(entry.name, {"waited": 1, "waited_us": waited})
    if missing:
        counters.add(entry.name, {"miss": len(missing)})
        with shared_slot(server, entry.lease):
            found |= _load_unless_cached(entry, server, missing)
    return found


def _load_unless_cached(entry: Entry, server: CacheServer, wanted: Wanted) -> Found:
    """Load the values that are still missing after a reader has waited for a slot.

    Without this second look, every waiting reader of one slow value would query the database.
    """
    found: Found = {}
    with suppress(CacheUnavailable):
        for key, raw in read_fresh(entry, list(wanted)).items():
            _decode_checked_into(found, key, raw, server)
    missing = {key: wanted[key] for key in wanted if key not in found}
    return found | _load(entry, server, missing) if missing else found


def _ask_to_load(
    entry: Entry, server: CacheServer, missing: Wanted, token: str, found: Found
) -> dict[str, bytes]:
    """Ask the cache server which of the ``missing`` values this reader must load.

    Return the keys of those values, each with the current version of its cache entry.

    Values that the server has by now, or that may be served although they expired, move from
    ``missing`` to ``found``.
    """
    answers = server.begin_loads(
        list(missing),
        token,
        entry.lease,
        ttl=entry.longest_ttl,
        stale=entry.stale,
        version_key=entry.version_key,
        new_version=secrets.token_hex(8),
        version_ttl=entry.version_ttl,
        learns_lease=entry.learns_lease,
    )
    versions: dict[str, bytes] = {}
    for key, answer in zip(tuple(missing), answers, strict=True):
        match answer:
            case LoadGranted(version):
                versions[key] = version
            case AlreadyLoaded(raw):
                _decode_checked_into(found, key, raw, server)
                counters.add(entry.name, {"miss": 1})
            case LoadRunning(raw) if raw:
                _decode_checked_into(found, key, raw, server)
                counters.add(entry.name, {"stale": 1})
        if key in found:
            del missing[key]
    return versions


def _load_and_store(
    entry: Entry,
    server: CacheServer,
    granted: Wanted,
    versions: Mapping[str, bytes],
    token: str,
    asked: float,
    expired: Mapping[str, StoredValue],
) -> Found:
    """Load values, and store those that were not invalidated meanwhile.

    If loading fails, their expired values are returned instead, if there are any.

    :param asked: monotonic time just before the tokens were set
    """
    found: Found = {}
    try:
        with process_slot():
            found = _load(entry, server, granted)
        may_store = in_transactions.may_still_store()
    except BaseException as error:
        _abandon(server, granted, token)
        may_hide = isinstance(error, Exception) and not isinstance(error, entry.never_hides)
        if may_hide and not in_transactions.is_open():  # the error may have broken a transaction
            for key in granted:
                if key in expired:
                    _decode_into(found, key, expired[key], server)
        if len(found) < len(granted):
            raise
        reason = f"{type(error).__name__}: {error}"
        log.warning("expired_values_served", extra={"entry": entry.name, "reason": reason})
        counters.add(entry.name, {"stale": len(granted)})
        return found
    counters.add(entry.name, {"miss": len(granted)})
    # The age counts from before the load, because the loader may have read the source at its start.
    age = time.monotonic() - asked
    fills, not_stored = [], []
    for key, value in found.items():
        ttl = entry.random_ttl(value) - age
        if may_store and ttl > 0:
            stale = 0 if value is None else entry.stale
            fills.append(Fill(key, versions[key], server.encoded(value), ttl, stale))
        else:
            not_stored.append(key)
    if not_stored:
        _abandon(server, not_stored, token)
    if fills:
        _store(entry, server, fills, token, age)
    return found


def _store(entry: Entry, server: CacheServer, fills: list[Fill], token: str, age: float) -> None:
    try:
        stored = sum(server.fill(fills, token, entry.version_key))
    except CacheUnavailable:
        stored = 0
    counters.add(entry.name, {"filled": stored, "rejected": len(fills) - stored})
    if entry.learns_lease and age > entry.lease:
        # Give later loads twice this load's time, up to the TTL. More would not help, because a
        # value whose load takes longer than the TTL is never stored.
        with suppress(CacheUnavailable):
            server.lengthen_lease([fill.key for fill in fills], min(2 * age, entry.longest_ttl))


def _abandon(server: CacheServer, keys: Iterable[str], token: str) -> None:
    # Ignore an outage: the tokens that mark these loads as running expire by themselves.
    with suppress(CacheUnavailable):
        server.abandon_loads(list(keys), token)


def _load_without_cache(entry: Entry, server: CacheServer, wanted: Wanted) -> Found:
    counters.add(entry.name, {"unavailable": len(wanted)})
    with slot_without_cache(server):
        return _load(entry, server, wanted)


def _load(entry: Entry, server: CacheServer, wanted: Wanted) -> Found:
    """Load values from their source, and give them the form that they have after caching."""
    started = time.perf_counter()
    try:
        values = entry.load_from_source(list(wanted.values()))
    except BaseException as error:
        name: counters.Name = "overloaded" if isinstance(error, Overloaded) else "load_error"
        counters.add(entry.name, {name: 1})
        raise
    counters.add_load(entry.name, _us_since(started))
    return {
        key: server.decoded(server.encoded(value))
        for key, value in zip(wanted, values, strict=True)
    }


def _decode_checked_into(found: Found, key: str, raw: bytes, server: CacheServer) -> None:
    """Decode ``raw`` into ``found[key]``. Its version and age must have been checked."""
    value = stored_value.parse(raw, raw.partition(b"\n")[0].partition(b" ")[2])
    if value is not None:
        _decode_into(found, key, value, server)


def _decode_into(found: Found, key: str, value: StoredValue, server: CacheServer) -> None:
    """Decode a cached value into ``found[key]``.

    A value that can't be decoded is deleted from the cache, and counts as missing.
    """
    try:
        found[key] = server.decoded(value.body)
    except Exception:  # other code may have written the value, and serializers raise anything
        log.exception("cached_value_not_decodable", extra={"key": key})
        with suppress(CacheUnavailable):
            server.delete([key])


def _us_since(started: float) -> int:
    """Return the microseconds since ``started``, a value of ``time.perf_counter()``."""
    return int((time.perf_counter() - started) * 1_000_000)
