"""A function that counts the starts of a rate, so that a claim under a rate is one statement.

A statement reads the data as it was when it began, also after it has waited for a lock. Only a
function can look again.
"""

from django.db import migrations

from sekali.migration import PostgresMigration

# A start that counts for more than a period from now belongs to a slower rate that was replaced.
# Comparing rows keeps the planner from the index on `until` alone, which holds all keys.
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
