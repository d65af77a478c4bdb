"""Lets a few repeated forms wait for their first request.

A click that waits occupies a web worker, and a worker may be a whole process. So the places are
advisory locks, which all processes share. They end with a transaction, as PgBouncer requires.
"""

import time

from django.db import transaction

from operations.idempotency.identity import Identity
from sekali.database import sql_cursor

#: Seconds from its arrival for which a click waits.
LONGEST_WAIT = 20.0
#: How many clicks wait at once on one database.
PLACES = 4
_INTERVAL = 0.05
_LOCK_CLASS = int.from_bytes(b"form")

_TAKE_PLACE = """
SELECT EXISTS (SELECT FROM generate_series(1, %s) place WHERE pg_try_advisory_xact_lock(%s, place))
"""
# A request in a transaction holds the key's lock. One without has a row, but no status yet. After
# its commit, a request is busy while it renders its page and saves its session.
_HAS_ENDED = """
SELECT CASE WHEN EXISTS (
    SELECT FROM operations_storedresponse WHERE id = %s
    AND ((status IS NULL AND checked_at IS NULL) OR busy_until > statement_timestamp())
) THEN false ELSE pg_try_advisory_xact_lock(%s) END
"""


def wait_for_first(identity: Identity, arrived: float) -> bool:
    """Return whether the first request has ended. Without a free place, that is False at once.

    :param arrived: by the monotonic clock
    """
    with transaction.atomic():
        has_ended = False
        if _ask(_TAKE_PLACE, PLACES, _LOCK_CLASS):
            while not has_ended and time.monotonic() + _INTERVAL < arrived + LONGEST_WAIT:
                time.sleep(_INTERVAL)
                has_ended = _ask(_HAS_ENDED, identity.id, identity.lock)
        transaction.set_rollback(True)  # so that a savepoint releases the locks too
    return has_ended


def _ask(sql: str, *values: object) -> bool:
    with sql_cursor() as cursor:
        cursor.execute(sql, values)  # type: ignore[arg-type]
        return bool(cursor.fetchone()[0])
