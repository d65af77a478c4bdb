"""Fetches fences: numbers that grow with each holder, even if the lease server loses data.

Fences come from one PostgreSQL sequence in blocks, so that most acquires need no database. A new
block is fetched when the block on the lease server is used up, or cannot be trusted (see
``backends/valkey/lua/acquire.lua``).
"""

from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError

from locks.database import own_connection
from locks.leases.errors import LeaseUnavailable
from locks.leases.side_thread import off_event_loop
from sekali.database import sql_cursor

#: Number of fences in a block: the increment of the sequence.
BLOCK = 1000

# pg_current_xact_id() assigns a transaction id, which makes the commit wait for the disk. Otherwise
# the commit wouldn't wait if the sequence had logged this number in advance on another connection.
_NEXT_BLOCK = """
SELECT nextval('locks_fence'), pg_current_xact_id()
FROM set_config('synchronous_commit', 'on', true)
"""


@off_event_loop
def next_block() -> tuple[int, int]:
    """Reserve a new block of fences, and return its first and last number.

    The statement commits at once, on a connection of its own. If a fence were used before the
    commit, the database could give out the same number again after a crash.

    Raises :class:`LeaseUnavailable`.
    """
    try:
        with own_connection() as connection, sql_cursor(connection) as cursor:
            cursor.execute(_NEXT_BLOCK)
            first: int = cursor.fetchone()[0]
    except DatabaseError as error:
        raise LeaseUnavailable(f"No fences from the database: {error}", answered=True) from error
    except ImproperlyConfigured as error:
        error.add_note("A lease's fence comes from PostgreSQL. To do without, pass fenced=False.")
        raise
    return first, first + BLOCK - 1
