"""Adds steps and signals. PostgreSQL deletes them with their call, even for older releases."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


def _operation(related_name: str) -> models.ForeignKey[models.Model]:
    return models.ForeignKey(
        "operations.operation",
        models.DO_NOTHING,
        db_constraint=False,
        db_index=False,
        related_name=related_name,
    )


class Migration(PostgresMigration):
    dependencies = [("operations", "0020_scheduling_indexes")]

    operations = [
        migrations.CreateModel(
            name="Step",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("operation", _operation("steps")),
                ("name", models.CharField(max_length=200)),
                (
                    "type",
                    models.CharField(
                        max_length=12,
                        help_text="step, call, sleep, signal, children or compensation.",
                    ),
                ),
                ("result", models.TextField(help_text="JSON. For children: how many there are.")),
                ("timed_out", models.BooleanField(default=False)),
                (
                    "until",
                    models.DateTimeField(null=True, help_text="The end of a sleep, or a time-out."),
                ),
                ("attempt", models.PositiveIntegerField()),
                ("started_at", models.DateTimeField()),
                ("finished_at", models.DateTimeField(null=True)),
            ],
            options={
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        fields=["operation", "name"], name="operations_step_name"
                    )
                ],
                "indexes": [
                    models.Index(
                        fields=["id"],
                        condition=models.Q(finished_at=None, type__in=["children", "compensation"]),
                        name="operations_step_parents",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Signal",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("operation", _operation("signals")),
                ("name", models.CharField(max_length=200)),
                ("value", models.TextField(help_text="JSON.")),
                ("created_at", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        fields=["operation", "name"], name="operations_signal_name"
                    )
                ],
            },
        ),
        migrations.RunSQL(
            [
                f"ALTER TABLE {table} ADD FOREIGN KEY (operation_id) "
                "REFERENCES operations_operation ON DELETE CASCADE;"
                for table in ("operations_step", "operations_signal")
            ],
            migrations.RunSQL.noop,
        ),
    ]
