"""Adds the procedure that stores Celery calls without a key, an owner or an option."""

from django.db import migrations

from sekali.migration import PostgresMigration

# The procedure runs with its caller's privileges and search path, so everybody may call it.
PROCEDURE = """
CREATE PROCEDURE operations_store_calls(
    calls jsonb, kinds text[], INOUT may_insert boolean, INOUT stored_at timestamptz
) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF may_insert IS NULL THEN
        may_insert := current_setting('transaction_read_only') = 'off'
            AND has_table_privilege(to_regclass('operations_operation'), 'INSERT') IS TRUE;
    END IF;
    IF may_insert THEN
        INSERT INTO operations_operation
            (id, kind, payload, deployment, queue, canvas, asleep,
             scope, client, priority, request_id, traceparent, captured,
             run_after, not_before, expires_at, due_at, sent_at, created_at,
             validated, payload_revision, resource, state, claimed_by,
             effects_began, attempts, losses, bugs, deferrals, version)
        SELECT id, kind, payload, deployment, queue, canvas, asleep,
            scope, client, priority, request_id, traceparent, captured::jsonb,
            statement_timestamp() + run_after, statement_timestamp() + start,
            statement_timestamp() + expires, statement_timestamp() + due,
            CASE WHEN send THEN statement_timestamp() END, statement_timestamp(),
            '', 1, '', 'pending', '', false, 0, 0, 0, 0, 1
        FROM jsonb_to_recordset(calls) AS call (
            id uuid, kind text, payload jsonb, deployment text, queue text, canvas jsonb,
            asleep boolean, scope text, client text, priority smallint, request_id text,
            traceparent text, captured text,
            run_after interval, start interval, expires interval, due interval, send boolean
        )
        WHERE NOT EXISTS (
            SELECT FROM operations_kindcontrol AS control
            WHERE control.kind::text = ANY(kinds) AND (
                NOT accepting OR shed_until > statement_timestamp()
                OR rate IS NOT NULL OR max_running IS NOT NULL
            )
        );
        IF FOUND THEN
            stored_at := statement_timestamp();
        END IF;
    END IF;
END $$;
GRANT EXECUTE ON PROCEDURE operations_store_calls TO PUBLIC;
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0106_entries_of_a_beat")]

    operations = [migrations.RunSQL([PROCEDURE], "DROP PROCEDURE operations_store_calls")]
