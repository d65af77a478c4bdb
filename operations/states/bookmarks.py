"""Bookmarks: where a scan begins while a long transaction holds back vacuum.

Until that transaction ends, PostgreSQL keeps the index entries of all that has started since, and
a scan would read each of them again. So a trigger on the claim looks now and then at how many such
entries it passes, and stores a bookmark behind them. Normally there is none. The trigger (see the
migration ``bookmark_trigger``) also serves the workers of earlier releases.

``FIRST_SLOT``  The trigger adds this to the slot of each claim, which gives the unique index new
                keys. It changes only under a lock, while nothing runs on the resource.
``FIRST_SEQ``   It stays behind whatever can become ready again: running, sleeping and dead
                operations, and those of transactions that are still open. It misses only an older
                operation that moves in from another resource, and :func:`tidy` repairs that.

Each is an expression about the resource of ``o``.
"""

from operations.database import execute, finds

#: The slots of one bookmark, as the trigger has it. This is above the highest ``concurrency``.
SLOTS = 1024

FIRST_SLOT = """
COALESCE((SELECT first_slot FROM operations_resourcebookmark WHERE resource = o.resource), 0)
"""
FIRST_SEQ = """
COALESCE((SELECT first_seq FROM operations_resourcebookmark WHERE resource = o.resource), 0)
"""

_REWIND = """
UPDATE operations_resourcebookmark SET first_seq = 0 WHERE resource IN (
    SELECT resource FROM operations_resourcebookmark AS bookmark
    WHERE first_seq > (
        SELECT seq FROM operations_operation
        WHERE resource = bookmark.resource AND state = 'pending' ORDER BY seq LIMIT 1
    )
    FOR UPDATE SKIP LOCKED
)
"""
_DROP_UNUSED = """
SELECT operations_drop_bookmark(resource) FROM operations_resourcebookmark
WHERE moved_at < statement_timestamp() - interval '10 minutes' LIMIT 200
"""


def tidy() -> None:
    """Rewind the bookmarks that hide an operation, and drop those that are no longer used."""
    if finds("SELECT FROM operations_resourcebookmark LIMIT 1", {}):
        execute(_REWIND, {}, indexed=True)
        execute(_DROP_UNUSED, {})
