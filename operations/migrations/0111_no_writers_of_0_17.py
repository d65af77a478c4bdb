"""Removes what the triggers did for running web processes of 0.17.0.

A request is still skipped if 0.17.0 has stored it, under its id without the tenant.
"""

from importlib import import_module

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from sekali.migration import PostgresMigration

KEYS = import_module("operations.migrations.0099_former_scopes")
REQUESTS = import_module("operations.migrations.0100_client_of_request")

FIELD = ArrayField(models.TextField(), null=True, help_text="NULL: the scope may lack the tenant.")
REPLACE = """
CREATE OR REPLACE FUNCTION operations_keep_request_once() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (
        SELECT FROM operations_storedresponse WHERE id = NEW.former_id AND client IS NULL
    ) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END $$;
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0110_node_serves_all")]

    operations = [
        migrations.AlterField("idempotencyrecord", "former_scopes", FIELD),
        migrations.RunSQL(KEYS.DROP, KEYS.CREATE),
        migrations.RunSQL(REPLACE, [REQUESTS.DROP, REQUESTS.CREATE]),
    ]
