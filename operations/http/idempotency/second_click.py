"""Lets a few duplicate forms wait for their first request.

A waiting click occupies a web worker, which may be a whole process, so only :data:`PLACES` clicks
may wait. Each place is an advisory lock, so the limit holds across processes. The locks end with a
transaction, as PgBouncer requires.
"""

import time

from django.db import transaction

from operations.http.idempotency.identity import Identity
from sekali.database import fetch_tuples

#: How long a duplicate submission waits for the first at most, in seconds from its own arrival.
LONGEST_WAIT = 20.0
#: The most duplicate submissions that may wait at once, across all processes of one database.
PLACES = 4
_INTERVAL = 0.05
_LOCK_CLASS = int.from_bytes(b"form")

_TAKE_PLACE = """
SELECT EXISTS (SELECT FROM generate_series(1, %s) place WHERE pg_try_advisory_xact_lock(%s, place))
"""
# A running request shows in one of three ways. In a transaction, it holds the key's advisory lock.
# With ``atomic=False``, its row has no status yet. After the commit, its row has ``busy_until``
# while Django renders the response and saves the session.
_IS_RUNNING = "((status IS NULL AND checked_at IS NULL) OR busy_until > statement_timestamp())"
_HAS_ENDED = f"""
SELECT CASE WHEN EXISTS (SELECT FROM operations_storedresponse WHERE id = %s AND {_IS_RUNNING})
THEN false ELSE pg_try_advisory_xact_lock(%s) END
"""  # noqa: S608
_IS_ONLY_EDIT = f"""
SELECT pg_try_advisory_xact_lock(%s) AND NOT EXISTS (SELECT FROM operations_storedresponse
    WHERE key = %s AND owner = %s AND scope = %s AND id <> %s AND {_IS_RUNNING})
"""  # noqa: S608


class Click:
    """One arrival of a form at a decorated view."""

    def __init__(self, identity: Identity) -> None:
        self.arrived = time.monotonic()
        #: Whether this click has found an earlier request with the same id still running.
        self.has_overlapped = False
        #: The name of the cookie which says that the user has not yet seen this form's response.
        self.cookie = f"sekali_form_{identity.id.hex[:12]}"


def wait_for_first(identity: Identity, arrived: float) -> bool:
    """Wait for the first request, and return whether it has ended in time.

    Return False at once if too many clicks are already waiting.

    :param arrived: when this click arrived, by ``time.monotonic()``
    """
    with transaction.atomic():
        has_ended = False
        if _ask(_TAKE_PLACE, PLACES, _LOCK_CLASS):
            while not has_ended and time.monotonic() + _INTERVAL < arrived + LONGEST_WAIT:
                time.sleep(_INTERVAL)
                has_ended = _ask(_HAS_ENDED, identity.id, identity.lock)
        # Roll back, because a savepoint that is merely released would keep the locks.
        transaction.set_rollback(True)
    return has_ended


def is_only_edit(first: Identity, edit: Identity) -> bool:
    """Return whether no other edit of a key's form is running, and lock later ones out.

    Each edit has a row of its own, which is invisible until its commit. So the edits share a lock.
    That is not the lock of the key's first row, which every duplicate request holds briefly.
    """
    return _ask(_IS_ONLY_EDIT, ~first.lock, edit.key, edit.owner, edit.scope, edit.id)


def _ask(sql: str, *values: object) -> bool:
    return bool(fetch_tuples(sql, values)[0][0])
