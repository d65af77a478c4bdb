from django.db import migrations, models

from sekali.migration import PostgresMigration


def add(table: str, column: str, type: str, model: str, field: models.Field) -> migrations.RunSQL:
    """Add a column, unless an earlier, failed run of this migration has added it.

    A rollback doesn't drop the column, since older releases work with it in place.
    """
    return migrations.RunSQL(
        f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column} {type}",
        migrations.RunSQL.noop,
        state_operations=[migrations.AddField(model_name=model, name=column, field=field)],
    )


class Migration(PostgresMigration):
    # Commit each statement separately. A transaction that locked one table while waiting for the
    # next could deadlock with requests that use both.
    atomic = False

    dependencies = [
        ("operations", "0012_filtered_lists"),
    ]

    operations = [
        add(
            "operations_attempt",
            "details",
            "jsonb NULL",
            "attempt",
            models.JSONField(
                help_text="``calls`` of dependencies, and the cache entries that it ``invalidated``.",
                null=True,
            ),
        ),
        add(
            "operations_idempotencyrecord",
            "replayed_at",
            "timestamp with time zone NULL",
            "idempotencyrecord",
            models.DateTimeField(help_text="The last repeated request.", null=True),
        ),
        add(
            "operations_operation",
            "deferred_why",
            "text DEFAULT '' NOT NULL",
            "operation",
            models.TextField(
                blank=True, db_default="", help_text="What it waited for when it was deferred last."
            ),
        ),
    ]
