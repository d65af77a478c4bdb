"""``manage.py grant_roles``: what the roles of PostgreSQL may do."""

import argparse
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connection, transaction
from psycopg import sql

_RUNTIME = """
REVOKE ALL ON {tables} FROM {role};
GRANT USAGE ON SCHEMA public TO {role};
GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {role};
GRANT USAGE, SELECT ON ALL SEQUENCES IN SCHEMA public TO {role};
REVOKE INSERT, UPDATE, DELETE ON django_migrations FROM {role};
-- A trigger lets only old entries go.
REVOKE UPDATE ON operations_auditentry FROM {role};
-- Deleting a user clears this column. The trigger allows no other change of it.
GRANT UPDATE (author_id) ON operations_auditentry TO {role};
-- The next migrations may add a trigger that writes to a new table, while the old version works.
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO {role};
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT USAGE, SELECT ON SEQUENCES TO {role};
"""
_READER = """
REVOKE ALL ON {tables} FROM {role};
GRANT USAGE ON SCHEMA public TO {role};
GRANT SELECT ON {tables} TO {role};
REVOKE SELECT ON auth_user, django_session, operations_apitoken, axes_accessattempt FROM {role};
-- A stored response may contain a token.
REVOKE SELECT ON operations_storedresponse FROM {role};
GRANT SELECT (id, key, owner, status, calls, created_at, expires_at, method, path, scope, caller,
              repeats, repeated_at, ended_at, is_form, non_atomic, checked_at,
              is_page, content_expires_at, busy_until)
    ON operations_storedresponse TO {role};
GRANT SELECT (id, username, is_active, is_staff, is_superuser) ON auth_user TO {role};
DO $$ BEGIN
    REVOKE SELECT ON otp_totp_totpdevice FROM {role};
EXCEPTION WHEN undefined_table THEN NULL;  -- without ADMIN_SECOND_FACTOR
END $$;
"""


#: Without those of extensions. PostgreSQL would warn of each of their columns.
_OWN_TABLES = """
SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND pg_has_role(tableowner, 'USAGE')
"""


class Command(BaseCommand):
    help = "Grant privileges to database roles. Run it as the owner, after each 'migrate'."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--runtime", help="The role of API, workers and dispatchers: no DDL, no TRUNCATE."
        )
        parser.add_argument(
            "--reader", help="A read-only role, without access to passwords or tokens."
        )

    def handle(self, *_: Any, runtime: str | None, reader: str | None, **__: Any) -> None:
        if not runtime and not reader:
            raise CommandError("Name a role: --runtime or --reader.")
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(_OWN_TABLES)
            tables = sql.SQL(", ").join(sql.Identifier(name) for (name,) in cursor.fetchall())
            for role, statements in ((runtime, _RUNTIME), (reader, _READER)):
                if role:
                    named = sql.SQL(statements).format(role=sql.Identifier(role), tables=tables)
                    cursor.execute(named.as_string(cursor.connection))
