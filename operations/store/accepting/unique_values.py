"""Keeps callers with the same ``unique`` value from waiting for each other inside PostgreSQL.

An INSERT waits at the unique index for any open transaction that has inserted the same key, and
such waits can deadlock. So a caller uses the value itself as its ``unique_key`` only while it holds
the value's advisory lock. The caller merely tries that lock, and sleeps between tries. After about
a second it stores its call under a *derived key*, which conflicts with no other key. Later callers
search for both forms.

A savepoint with a short ``lock_timeout`` would also end the wait. But each call would then use a
subtransaction, and above 64 in a transaction PostgreSQL slows down other connections.
"""

import hashlib
import math
import time
import uuid
from dataclasses import dataclass, field
from datetime import datetime

from django.db import DEFAULT_DB_ALIAS, connections

from operations.store.database import Row, fetch_all

#: The total seconds that one transaction waits for other transactions to release the locks of
#: ``unique`` values, however many calls it makes. Waiting for a transaction that has since
#: committed doesn't count. Otherwise, in a burst of short transactions, each caller at the back
#: would store an extra call.
PATIENCE = 1.0
#: For this last fraction of ``PATIENCE``, a caller tries the ``unique`` value's second advisory
#: lock instead of the first. Callers that wait for the same long transaction then merge their calls
#: into one, instead of each storing its own.
_SECOND_LOCK_FOR = 0.2
#: The most ``unique`` values that a transaction locks, because PostgreSQL reserves room for only 64
#: locks per connection. A transaction with more values, such as a bulk import of data, stores the
#: further calls without a lock, under a :func:`derived_key`.
MOST_LOCKS = 32

#: An SQL condition for a call that has a ``unique_key`` and hasn't ended. The text must match the
#: condition of the unique index.
IS_UNIQUE = "unique_key IS NOT NULL AND state NOT IN ('done', 'failed', 'dead', 'cancelled')"


def derived_key(value: str, id: uuid.UUID) -> str:
    """Return a ``unique_key`` made of the value's hash and the call's id, so it never conflicts.

    :func:`calls_with` still finds the call by ``value``.
    """
    return f"{hashlib.sha256(value.encode()).hexdigest()}q{id.hex}"


def is_derived(key: str, id: uuid.UUID) -> bool:
    """Return whether the key is derived, perhaps in the form that ``debounced_order`` gives it."""
    return key.endswith((f"q{id.hex}", f"s{id.hex}"))


def stem_of(key: str, id: uuid.UUID) -> str:
    """Return the hash of the value in a call's ``unique_key``, which may be derived or not."""
    derived = key if is_derived(key, id) else derived_key(key, id)
    return derived.removesuffix(id.hex)[:-1]


def calls_with(value: str, columns: str = "id") -> str:
    """Return a query for a task's or operation's waiting calls that have this ``unique`` value.

    ``value`` is an SQL expression. A derived key is ``<hash>q<id>``, so the query also searches
    from ``<hash>p`` to ``<hash>r``. The separator is alphabetic because some collations ignore
    punctuation. ``ORDER BY`` keeps the planner on the unique index.
    """
    stem = f"encode(sha256(convert_to({value}, 'UTF8')), 'hex')"
    return f"""
    SELECT found.* FROM (
        VALUES ({value}, {value}), ({stem} || 'p', {stem} || 'r')
    ) AS keys (low, high), LATERAL (
        SELECT {columns} FROM operations_operation AS o
        WHERE kind = %(kind)s AND unique_key BETWEEN low AND high AND {IS_UNIQUE}
        ORDER BY unique_key
    ) AS found"""


def count_waiting(kind: str, value: str | None) -> int:
    """Return how many calls of a task or operation wait with this ``unique`` value."""
    rows = fetch_all(calls_with("%(value)s::text", "state"), {"kind": kind, "value": value})
    return sum(row["state"] == "pending" for row in rows)


def try_lock(value: str, number: str = "1") -> str:
    """Return SQL that tries, without waiting, to take the advisory lock of a ``unique`` value.

    The SQL is true if it got the lock, which lasts until the transaction ends. Both arguments are
    SQL expressions, and ``number`` chooses the value's first or second lock.
    """
    return f"pg_try_advisory_xact_lock(hashtextextended({value}, {number}))"


#: SQL to run before Sekali shortens ``lock_timeout`` for a transaction. The wait for a ``unique``
#: value then still follows the project's own ``lock_timeout``.
KEEP_PATIENCE = "SELECT set_config('sekali.lock_timeout', current_setting('lock_timeout'), true)"
#: SQL that selects the current transaction's start time and its ``lock_timeout`` in seconds, for
#: :meth:`Turns.note`.
TRANSACTION_COLUMNS = """transaction_timestamp() AS began, extract(epoch FROM COALESCE(
    NULLIF(current_setting('sekali.lock_timeout', true), ''), current_setting('lock_timeout')
)::interval)::float8 AS lock_timeout"""


@dataclass
class _Transaction:
    """How long a connection's latest transaction has waited, and which values it has locked."""

    #: The transaction's start time. It identifies the transaction even behind a pooler, or if
    #: Django doesn't know that one is open.
    began: datetime | None = None
    waited: float = 0
    #: The part of ``waited`` that was spent on transactions which have since committed.
    excused: float = 0
    locks: set[tuple[str, int]] = field(default_factory=set)


class Turns:
    """Paces one caller's tries to lock a ``unique`` value, and decides when to give up."""

    def __init__(self, value: str) -> None:
        self._value, self._lock_timeout = value, math.inf
        self._attributes = vars(connections[DEFAULT_DB_ALIAS])
        self._used: _Transaction = self._attributes.get("sekali_unique") or _Transaction()
        self._tries, self._since = 0, time.monotonic()
        #: The transactions that last wrote the waiting calls, and the seconds waited since then.
        self._writers: list[str] | None = None
        self._unchanged_for = 0.0
        self.lock = 1

    def parameters(self) -> Row:
        """Return the SQL parameters for the next try.

        ``lock`` says which of the value's two advisory locks to try. ``no_lock_in`` is the start
        time of a transaction that already holds ``MOST_LOCKS`` locks and may take no more, or None.
        """
        is_full = len(self._used.locks) >= MOST_LOCKS
        return {"lock": self.lock, "no_lock_in": self._used.began if is_full else None}

    def note(self, found: Row) -> None:
        """Record a try that found no waiting call to merge with, and any lock that the try got."""
        # Reset the time waited for a new transaction, but only on the first try. In autocommit mode
        # each try is a new transaction, so the wait would otherwise never end.
        if not self._tries and found["began"] != self._used.began:
            self._used = self._attributes["sekali_unique"] = _Transaction(found["began"])
        if found["writers"] != self._writers:
            self._used.excused += self._unchanged_for
            self._writers, self._unchanged_for, self._tries = found["writers"], 0, 0
        self._tries += 1
        self._lock_timeout = found["lock_timeout"] or math.inf
        if found["has_lock"]:
            self._used.locks.add((self._value, self.lock))

    def wait(self) -> bool:
        """Sleep before the next try. Return False instead if the time is used up."""
        patience = min(PATIENCE, self._lock_timeout)
        limit = patience + self._used.excused
        if (left := limit - self._used.waited) <= 0:
            return False
        time.sleep(pause := min(0.004 * self._tries, 0.05, left))
        before, self._since = self._since, time.monotonic()
        waited = max(pause, self._since - before)  # a test may have frozen the clock
        self._used.waited += waited
        self._unchanged_for += waited
        self.lock = 2 if left - waited <= _SECOND_LOCK_FOR * patience else 1
        return True
