"""Makes PostgreSQL plan its queries again when a small table has grown.

For a table of a few pages, a sequential scan is the best plan, and workers' connections keep their
plans. After a burst of calls, each claim would read the whole table until autovacuum analyzes it,
up to a minute later.
"""

from operations.store.database import execute, search

_OUTGROWN = """
SELECT oid::regclass::text AS name FROM pg_class
WHERE oid = ANY(%(tables)s::regclass[]) AND relpages < 100 AND pg_has_role(relowner, 'USAGE')
  AND pg_relation_size(oid) / current_setting('block_size')::int > 2 * relpages + 10
"""
_TABLES = [
    "operations_operation",
    "operations_idempotencyrecord",
    "operations_attempt",
    "operations_ratestart",
    "operations_throttledkey",
    "operations_heldvalue",
]


def analyze_outgrown_tables() -> None:
    """Run ``ANALYZE`` on each small table that has more than doubled since its last analysis.

    One column is enough to update the table's size.
    """
    for table in search(_OUTGROWN, {"tables": _TABLES}):
        execute(f"ANALYZE (SKIP_LOCKED) {table['name']} (kind)", {})
