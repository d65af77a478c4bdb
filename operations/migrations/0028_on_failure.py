"""Adds a trigger that creates the ``on_failure=`` call when a call is refused or dead.

With a trigger, both changes commit together, even if a process of an older release ends the call.
"""

from django.db import migrations

from sekali.migration import PostgresMigration

# The id is a UUIDv7: the time in milliseconds, the version, and the rest of a random UUID.
CREATE = """
CREATE FUNCTION operations_follow_failure() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE operations_operation SET on_failure = false WHERE id = NEW.id;
    INSERT INTO operations_operation
        (id, kind, captured, owner_id, scope, priority, payload, validated, payload_revision,
         request_id, traceparent, resource, state, claimed_by, not_before, due_at, created_at,
         effects_began, attempts, losses, bugs, deferrals, version)
    VALUES (
        (lpad(to_hex((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0')
            || '7' || right(replace(gen_random_uuid()::text, '-', ''), 19))::uuid,
        NEW.kind || '.on_failure',
        COALESCE(NEW.captured, '{}') || jsonb_build_object(
            '(failure)', jsonb_build_object('operation', NEW.id, 'error', NEW.error)),
        NEW.owner_id, NEW.scope, NEW.priority, NEW.payload, NEW.validated, NEW.payload_revision,
        NEW.request_id, NEW.traceparent, '', 'pending', '',
        statement_timestamp(), statement_timestamp(), statement_timestamp(), false, 0, 0, 0, 0, 1
    );
    RETURN NULL;
END $$;

CREATE TRIGGER operations_follow_failure AFTER UPDATE OF finished_at ON operations_operation
    FOR EACH ROW WHEN (NEW.on_failure AND (NEW.state = 'failed' OR NEW.state = 'dead'))
    EXECUTE FUNCTION operations_follow_failure();
"""
DROP = "DROP FUNCTION operations_follow_failure() CASCADE"


class Migration(PostgresMigration):
    dependencies = [("operations", "0027_returned")]

    operations = [migrations.RunSQL(CREATE, DROP)]
