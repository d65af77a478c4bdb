"""The base class of Sekali's migrations."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.db import router
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

#: The milliseconds after which a migration gives up waiting for a lock. Every query of a table
#: queues up behind a statement that waits to alter the table.
LONGEST_WAIT = 5000

#: Each app's main table. Database roles that may update it are taken to be those that run Sekali.
_MAIN_TABLES = {"operations": "operations_operation", "locks": "locks_lease"}

_RELATIONS = """
SELECT oid::regclass::text, relkind = 'S' FROM pg_class
WHERE relkind IN ('r', 'p', 'v', 'S') AND starts_with(relname, %s) AND pg_table_is_visible(oid)
"""
_RUNTIME_ROLES = """
SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
FROM pg_class, aclexplode(COALESCE(relacl, acldefault('r', relowner)))
WHERE oid = to_regclass(%s) AND privilege_type = 'UPDATE'
  AND pg_get_userbyid(grantee) <> current_user
"""


class PostgresMigration(Migration):
    """A migration that waits at most five seconds for a lock, and runs only on PostgreSQL.

    Other databases are skipped because, without a router, Django migrates every app on each
    database.
    """

    def apply(
        self, project_state: ProjectState, schema_editor: Any, collect_sql: bool = False
    ) -> ProjectState:
        if not self._runs_on(schema_editor.connection):
            return self.mutate_state(project_state, preserve=False)
        with _giving_up(schema_editor):
            if collect_sql or self.app_label not in _MAIN_TABLES:
                return super().apply(project_state, schema_editor, collect_sql)
            with _granting_what_is_new(schema_editor.connection, self.app_label):
                return super().apply(project_state, schema_editor)

    def unapply(
        self, project_state: ProjectState, schema_editor: Any, collect_sql: bool = False
    ) -> ProjectState:
        if not self._runs_on(schema_editor.connection):
            return project_state
        with _giving_up(schema_editor):
            return super().unapply(project_state, schema_editor, collect_sql)

    def _runs_on(self, database: Any) -> bool:
        """Return whether the database is PostgreSQL, and the routers allow any of this app there.

        django-tenants applies every app's migrations to a new tenant, often in a request's
        transaction. Django's concurrent index operations raise there before they ask the routers.
        """
        models = (each for each in apps.get_models() if each._meta.app_label == self.app_label)
        return database.vendor == "postgresql" and (
            any(router.allow_migrate_model(database.alias, each) for each in models)
            or router.allow_migrate(database.alias, self.app_label)
        )


@contextmanager
def lock_wait(schema_editor: Any, milliseconds: int) -> Iterator[None]:
    """Set ``lock_timeout`` for the block, or until the transaction ends. 0 means no limit."""
    if schema_editor.atomic_migration:
        schema_editor.execute(f"SET LOCAL lock_timeout = {milliseconds}")
        yield
        return
    before = _lock_timeout(schema_editor.connection)
    schema_editor.execute(f"SET lock_timeout = {milliseconds}")
    try:
        yield
    finally:
        schema_editor.execute(f"SET lock_timeout = {before}")


def _lock_timeout(database: Any) -> int:
    with database.cursor() as cursor:
        cursor.execute("SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout'")
        return int(cursor.fetchone()[0])


@contextmanager
def _giving_up(schema_editor: Any) -> Iterator[None]:
    """Limit each wait for a lock. A project's own limit stays in force if it is shorter."""
    own = _lock_timeout(schema_editor.connection) or LONGEST_WAIT
    with lock_wait(schema_editor, min(own, LONGEST_WAIT)):
        yield
        # Run the deferred SQL now. Django would add these indexes and foreign keys after the lock
        # timeout has been reset, and would then record the migration outside its transaction.
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


@contextmanager
def _granting_what_is_new(database: Any, app_label: str) -> Iterator[None]:
    """Grant the tables and sequences that the block creates to the roles that run Sekali.

    A new trigger may use those tables in the statements of running processes, before an
    administrator could grant access.
    """

    def read(query: str, parameter: str) -> set[Any]:
        with database.cursor() as cursor:
            cursor.execute(query, [parameter])
            return set(cursor.fetchall())

    roles = ", ".join(role for (role,) in read(_RUNTIME_ROLES, _MAIN_TABLES[app_label]))
    if not roles:
        yield
        return
    before = read(_RELATIONS, f"{app_label}_")
    yield
    with database.cursor() as cursor:
        for name, is_sequence in read(_RELATIONS, f"{app_label}_") - before:
            rights = "USAGE, SELECT" if is_sequence else "SELECT, INSERT, UPDATE, DELETE"
            cursor.execute(f"GRANT {rights} ON {name} TO {roles}")
