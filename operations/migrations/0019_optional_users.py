"""Makes an idempotency key's owner optional, and allows deleting users and ``flush``."""

from django.conf import settings
from django.db import migrations, models

from sekali.migration import PostgresMigration

# The trigger now lets an audit entry lose the link to its author, whose name stays. The audit log
# may be truncated only together with the table of calls, as ``manage.py flush`` does.
AUDIT_TRIGGER = """
CREATE OR REPLACE FUNCTION operations_audit_only_grows() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' AND OLD.at < now() - interval '1 year' THEN
        RETURN OLD;
    ELSIF TG_OP = 'UPDATE' AND OLD.author_id IS NOT NULL
        AND to_jsonb(NEW) = to_jsonb(OLD) || '{"author_id": null}' THEN
        RETURN NEW;
    ELSIF TG_OP = 'TRUNCATE' AND EXISTS (
        SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'
            AND relation = 'operations_operation'::regclass
    ) THEN
        RETURN NULL;
    END IF;
    RAISE EXCEPTION 'The audit log only grows.' USING ERRCODE = 'insufficient_privilege';
END $$
"""
USER = models.ForeignKey(settings.AUTH_USER_MODEL, models.SET_NULL, null=True, related_name="+")
OWNER = models.ForeignKey(
    settings.AUTH_USER_MODEL,
    models.SET_NULL,
    null=True,
    db_index=False,
    related_name="+",
    help_text="Empty for work that code starts, and after the user was deleted.",
)
KEY_OWNER = models.ForeignKey(
    settings.AUTH_USER_MODEL, models.CASCADE, null=True, db_index=False, related_name="+"
)


class Migration(PostgresMigration):
    dependencies = [("operations", "0018_scheduling")]

    operations = [
        migrations.AddField(
            "idempotencyrecord", "scope", models.TextField(blank=True, db_default="")
        ),
        # Use SQL, because AlterField would also drop the foreign key, and check every row under a
        # lock to add it again.
        migrations.RunSQL(
            "ALTER TABLE operations_idempotencyrecord ALTER COLUMN owner_id DROP NOT NULL",
            migrations.RunSQL.noop,
            state_operations=[migrations.AlterField("idempotencyrecord", "owner", KEY_OWNER)],
        ),
        migrations.AlterField("operation", "owner", OWNER),
        migrations.AlterField("auditentry", "author", USER),
        migrations.AlterField("deadletter", "decided_by", USER),
        migrations.AlterField("replayrun", "author", USER),
        migrations.RunSQL([AUDIT_TRIGGER], migrations.RunSQL.noop),
    ]
