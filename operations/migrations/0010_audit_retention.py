"""Allows deleting audit entries older than a year, and forbids truncating the audit log."""

from django.db import migrations

from sekali.migration import PostgresMigration

_TRIGGER = """
CREATE OR REPLACE FUNCTION operations_audit_only_grows() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    {exception}
    RAISE EXCEPTION 'The audit log only grows.' USING ERRCODE = 'insufficient_privilege';
END $$
"""
_OLD_ENTRIES = "IF TG_OP = 'DELETE' AND OLD.at < now() - interval '1 year' THEN RETURN OLD; END IF;"
_NO_TRUNCATE = """
CREATE TRIGGER operations_audit_stays BEFORE TRUNCATE ON operations_auditentry
    FOR EACH STATEMENT EXECUTE FUNCTION operations_audit_only_grows()
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0009_operator_roles")]

    operations = [
        migrations.RunSQL(_TRIGGER.format(exception=_OLD_ENTRIES), _TRIGGER.format(exception="")),
        migrations.RunSQL(
            _NO_TRUNCATE, "DROP TRIGGER operations_audit_stays ON operations_auditentry"
        ),
    ]
