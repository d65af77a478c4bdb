"""Keeps a web process of 0.17.0 from storing a second call for an idempotency key.

Such a process leaves ``former_scopes`` NULL, and looks for the key under a scope without the
tenant. The trigger skips its insert, so that it responds with 503 and the client tries again.
"""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELD = ArrayField(models.TextField(), null=True, help_text="Where 0.17.0 would store this key.")
CREATE = """
CREATE FUNCTION operations_keep_key_once() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (
        SELECT FROM operations_idempotencyrecord WHERE key = NEW.key AND kind = NEW.kind
            AND COALESCE(NEW.owner_id::text || ':', NEW.scope) = ANY(former_scopes)
    ) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END $$;

CREATE TRIGGER operations_keep_key_once BEFORE INSERT ON operations_idempotencyrecord
    FOR EACH ROW WHEN (NEW.former_scopes IS NULL) EXECUTE FUNCTION operations_keep_key_once();
"""
DROP = "DROP FUNCTION operations_keep_key_once() CASCADE"


class Migration(PostgresMigration):
    dependencies = [("operations", "0098_client_of_call")]

    operations = [
        migrations.AddField("idempotencyrecord", "former_scopes", FIELD),
        migrations.RunSQL(CREATE, DROP),
    ]
