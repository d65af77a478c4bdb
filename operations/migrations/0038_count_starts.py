"""Adds a function that counts a rate limit's starts, so that a claim stays one statement.

A statement sees the data as it was when the statement began, even after waiting for a lock. Only a
function can read again after it has got the lock.
"""

from django.db import migrations

from sekali.migration import PostgresMigration

# Starts whose `until` is more than one period away are ignored: they belong to a slower rate that
# was replaced. Comparing `(key, until)` as a row keeps the planner from using the index on `until`
# alone, which has the starts of all keys.
CREATE = """
CREATE FUNCTION operations_starts(
    of_kind text, of_key text, seconds float8, locking boolean,
    OUT started bigint, OUT lapses_at timestamptz
) LANGUAGE plpgsql VOLATILE SET enable_seqscan = off AS $$
DECLARE
    latest timestamptz;
BEGIN
    IF locking THEN
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RETURN;
        END IF;
        PERFORM pg_advisory_xact_lock(hashtext('sekali.rate'), hashtext(of_kind || ' ' || of_key));
    END IF;
    latest := clock_timestamp() + seconds * interval '1 second';
    SELECT count(*), min(until) INTO started, lapses_at FROM operations_ratestart
    WHERE kind = of_kind
      AND (key, until) > (of_key, statement_timestamp()) AND (key, until) <= (of_key, latest);
END $$
"""
DROP = "DROP FUNCTION operations_starts"


class Migration(PostgresMigration):
    dependencies = [("operations", "0037_undelivered_index")]

    operations = [migrations.RunSQL([CREATE], DROP)]
