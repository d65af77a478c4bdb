"""Adds the client of a request, and the id that its row has in 0.17.0, which omits the tenant.

A row of 0.17.0 has no ``client``. The trigger skips an insert if the other release has stored the
same request under its own id, so that no request runs in both.
"""

from django.db import migrations, models

from sekali.migration import PostgresMigration

CLIENT = models.TextField(null=True, help_text="Who may have the response. Empty: not compared.")
FORMER_ID = models.UUIDField(null=True, help_text="The id without the tenant, if that differs.")
# A running request of 0.17.0 holds the advisory lock of its id's first half. The shared lock
# excludes that request, but not those of other tenants.
CREATE = """
CREATE FUNCTION operations_keep_request_once() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NEW.client IS NULL THEN
        PERFORM FROM operations_storedresponse WHERE key = NEW.key AND former_id = NEW.id;
    ELSIF pg_try_advisory_xact_lock_shared(
        ('x' || left(replace(NEW.former_id::text, '-', ''), 16))::bit(64)::bigint
    ) THEN
        PERFORM FROM operations_storedresponse WHERE id = NEW.former_id AND client IS NULL;
    ELSE
        RETURN NULL;
    END IF;
    IF FOUND THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END $$;

CREATE TRIGGER operations_keep_request_once BEFORE INSERT ON operations_storedresponse
    FOR EACH ROW WHEN (NEW.client IS NULL OR NEW.former_id IS NOT NULL)
    EXECUTE FUNCTION operations_keep_request_once();
"""
DROP = "DROP FUNCTION operations_keep_request_once() CASCADE"


class Migration(PostgresMigration):
    dependencies = [("operations", "0099_former_scopes")]

    operations = [
        migrations.AddField("storedresponse", "client", CLIENT),
        migrations.AddField("storedresponse", "former_id", FORMER_ID),
        migrations.RunSQL(CREATE, DROP),
    ]
