"""A table for what handlers log."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0030_parking_indexes")]

    operations = [
        migrations.CreateModel(
            "AttemptLog",
            [
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "operation",
                    models.ForeignKey(
                        "operations.operation",
                        models.DO_NOTHING,
                        db_constraint=False,
                        related_name="logs",
                    ),
                ),
                ("attempt", models.PositiveIntegerField()),
                ("started_at", models.DateTimeField()),
                ("text", models.TextField()),
            ],
            options={"default_permissions": ("view",)},
        ),
        # Cascade in the database, so that earlier releases, which don't know this table, can still
        # prune calls.
        migrations.RunSQL(
            "ALTER TABLE operations_attemptlog ADD FOREIGN KEY (operation_id) "
            "REFERENCES operations_operation ON DELETE CASCADE",
            migrations.RunSQL.noop,
        ),
    ]
