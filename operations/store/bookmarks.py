"""Bookmarks, which say where a scan begins while a long transaction holds back vacuum.

Until that transaction ends, PostgreSQL keeps the index entries of all calls that have started
since, and each scan would read them again. So a trigger on the claim now and then counts such
entries, and stores a bookmark past them. Normally a resource has no bookmark. The trigger is in
the migration ``bookmark_trigger``.

Two SQL expressions read the bookmark for the resource of the call ``o``:

- ``FIRST_SLOT`` is the lowest slot that a running call can have. The trigger adds it to the slot of
  each claim, which gives the unique index new keys. The value changes only under a lock, while
  nothing runs on the resource.
- ``FIRST_SEQ`` is the lowest ``seq`` to scan. It never passes a call that can become ready again: a
  running, sleeping or dead call, or one whose transaction is still open. It misses only an older
  call that moves in from another resource, and :func:`tidy` repairs that.
"""

from operations.store.database import execute, finds

#: Each running call on a resource has its own number, a *slot*. This is how many such numbers one
#: bookmark covers. The value must match the trigger's, and exceeds any ``concurrency``.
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
    """Rewind the bookmarks that hide a pending call, and drop those that are no longer used."""
    if finds("SELECT FROM operations_resourcebookmark LIMIT 1", {}):
        execute(_REWIND, {}, indexed=True)
        execute(_DROP_UNUSED, {})
