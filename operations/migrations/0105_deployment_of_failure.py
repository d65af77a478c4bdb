"""Lets an ``on_failure`` call inherit the deployment of the call that has failed."""

from django.db import migrations

from sekali.migration import PostgresMigration

FUNCTION = """
CREATE OR REPLACE FUNCTION operations_follow_failure() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE operations_operation SET on_failure = false WHERE id = NEW.id;
    INSERT INTO operations_operation
        (id, kind, captured, owner_id, scope, priority, payload, validated, payload_revision,
         request_id, traceparent, resource, state, claimed_by, not_before, due_at, created_at,
         effects_began, attempts, losses, bugs, deferrals, version, client{column})
    VALUES (
        (lpad(to_hex((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0')
            || '7' || right(replace(gen_random_uuid()::text, '-', ''), 19))::uuid,
        NEW.kind || '.on_failure',
        COALESCE(NEW.captured, '{{}}') || jsonb_build_object(
            '(failure)', jsonb_build_object('operation', NEW.id, 'error', NEW.error)),
        NEW.owner_id, NEW.scope, NEW.priority, NEW.payload, NEW.validated, NEW.payload_revision,
        NEW.request_id, NEW.traceparent, '', 'pending', '',
        statement_timestamp(), statement_timestamp(), statement_timestamp(), false, 0, 0, 0, 0,
        1, NEW.client{value}
    );
    RETURN NULL;
END $$;
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0104_ended_in_order")]

    operations = [
        migrations.RunSQL(
            FUNCTION.format(column=", deployment", value=", NEW.deployment"),
            FUNCTION.format(column="", value=""),
        ),
    ]
