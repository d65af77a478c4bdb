"""Migration operations that build and drop indexes without blocking writes."""

from typing import Any

from django.contrib.postgres import operations
from django.db import migrations
from django.db.migrations.operations.base import Operation

from sekali.migration import lock_wait


class _Patient(Operation):
    """A mixin that runs a migration operation without ``lock_timeout``.

    A concurrent index change must outwait other transactions, such as a backup, but blocks no
    query.
    """

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        with lock_wait(schema_editor, milliseconds=0):
            super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        with lock_wait(schema_editor, milliseconds=0):
            super().database_backwards(app_label, schema_editor, from_state, to_state)


class AddIndexConcurrently(_Patient, operations.AddIndexConcurrently):
    """Django's ``AddIndexConcurrently``, without a lock timeout and safe to run again.

    An aborted build leaves an invalid index, which the next try replaces.
    """

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        # First drop the index, in case an earlier, failed try has left one behind.
        self.database_backwards(app_label, schema_editor, to_state, from_state)
        super().database_forwards(app_label, schema_editor, from_state, to_state)


class RemoveIndexConcurrently(_Patient, operations.RemoveIndexConcurrently):
    """Django's ``RemoveIndexConcurrently``, without a lock timeout and safe to reverse again."""

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        # First drop the index, in case an earlier, failed try has left one behind.
        self.database_forwards(app_label, schema_editor, to_state, from_state)
        super().database_backwards(app_label, schema_editor, from_state, to_state)


class AddUniqueConcurrently(migrations.AddConstraint):
    """Concurrently adds a conditional unique constraint, which in PostgreSQL is just an index."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: Any,
        from_state: Any,  # noqa: ARG002
        to_state: Any,
    ) -> None:
        model = to_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            create = str(self.constraint.create_sql(model, schema_editor))
            with lock_wait(schema_editor, milliseconds=0):
                schema_editor.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {self.constraint.name}")
                schema_editor.execute(create.replace("INDEX", "INDEX CONCURRENTLY", 1))


class RemoveUniqueConcurrently(migrations.RemoveConstraint):
    """Concurrently drops a conditional unique constraint, and builds it again when reversed."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: Any,
        from_state: Any,
        to_state: Any,  # noqa: ARG002
    ) -> None:
        model = from_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            with lock_wait(schema_editor, milliseconds=0):
                schema_editor.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {self.name}")

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        constraint = to_state.models[app_label, self.model_name].get_constraint_by_name(self.name)
        add = AddUniqueConcurrently(self.model_name, constraint)
        add.database_forwards(app_label, schema_editor, from_state, to_state)
