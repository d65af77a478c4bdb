"""Numbers the starts under a rate limit, so that counting reads only the first and the last.

A trigger assigns the numbers, since workers of the previous release store starts too.
"""

from importlib import import_module

from django.db import migrations, models

from sekali.migration import PostgresMigration

# Force index scans, because a function keeps its plans, even those made for an empty table. Below,
# comparing `(key, until)` as a row keeps the planner from using the index on `until` alone, which
# has the starts of all keys.
IN_INDEX_ORDER = "SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off"

NUMBER_ALL = """
UPDATE operations_ratestart AS start SET number = numbered.number FROM (
    SELECT id, row_number() OVER (PARTITION BY kind, key ORDER BY until, id) AS number
    FROM operations_ratestart
) AS numbered WHERE start.id = numbered.id
"""

# The trigger runs while the claim holds the rate key's lock. That claim may have begun before the
# lock's previous holder, so the trigger moves `until` to keep it in the same order as `number`.
NUMBER_NEXT = f"""
CREATE FUNCTION operations_number_start() RETURNS trigger
LANGUAGE plpgsql {IN_INDEX_ORDER} AS $$
DECLARE
    last record;
BEGIN
    SELECT number, until INTO last FROM operations_ratestart
    WHERE kind = NEW.kind
      AND (key, until) > (NEW.key, '-infinity') AND (key, until) < (NEW.key, 'infinity')
    ORDER BY key DESC, until DESC LIMIT 1;
    NEW.number := COALESCE(last.number, 0) + 1;
    NEW.until := GREATEST(NEW.until, last.until + interval '1 microsecond');
    RETURN NEW;
END $$;

CREATE TRIGGER operations_number_start BEFORE INSERT ON operations_ratestart
    FOR EACH ROW WHEN (NEW.number IS NULL) EXECUTE FUNCTION operations_number_start()
"""  # noqa: S608

# Starts whose `until` is more than one period away aren't counted, and a claim deletes them. They
# belong to a slower rate that was replaced.
COUNT = f"""
CREATE OR REPLACE FUNCTION operations_starts(
    of_kind text, of_key text, seconds float8, locking boolean,
    OUT started bigint, OUT lapses_at timestamptz
) LANGUAGE plpgsql VOLATILE {IN_INDEX_ORDER} AS $$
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
    IF locking THEN
        DELETE FROM operations_ratestart WHERE kind = of_kind
          AND (key, until) > (of_key, latest) AND (key, until) < (of_key, 'infinity');
    END IF;
    SELECT (
        SELECT number FROM operations_ratestart
        WHERE kind = of_kind
          AND (key, until) > (of_key, statement_timestamp()) AND (key, until) <= (of_key, latest)
        ORDER BY key DESC, until DESC LIMIT 1
    ) - number + 1, until INTO started, lapses_at FROM operations_ratestart
    WHERE kind = of_kind
      AND (key, until) > (of_key, statement_timestamp()) AND (key, until) <= (of_key, latest)
    ORDER BY key, until LIMIT 1;
    started := COALESCE(started, 0);
END $$
"""  # noqa: S608

AS_BEFORE = [
    "DROP FUNCTION operations_number_start, operations_starts CASCADE",
    import_module("operations.migrations.0038_count_starts").CREATE,
]


class Migration(PostgresMigration):
    dependencies = [("operations", "0046_loadable_seq")]

    operations = [
        migrations.AddField(
            "ratestart",
            "number",
            models.BigIntegerField(null=True, help_text="One more than that of the one before."),
        ),
        migrations.RunSQL([NUMBER_ALL, NUMBER_NEXT, COUNT], AS_BEFORE),
    ]
