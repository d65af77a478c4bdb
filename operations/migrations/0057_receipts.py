"""Stores the latest message received on each queue, and a call's count of unclaimed messages."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0056_canvas_indexes")]

    operations = [
        migrations.CreateModel(
            name="Receipt",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("receiver", models.TextField(help_text="The deployment of the workers.")),
                (
                    "deployment",
                    models.TextField(blank=True, help_text="The deployment of the message."),
                ),
                ("line", models.TextField(blank=True, help_text="Its queue and priority.")),
                ("sent_at", models.DateTimeField()),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "constraints": [
                    models.UniqueConstraint(
                        fields=("receiver", "deployment", "line"),
                        name="operations_one_receipt_per_line",
                    )
                ],
            },
        ),
        migrations.AddField(
            model_name="operation",
            name="unclaimed",
            field=models.SmallIntegerField(help_text="Messages taken without a claim.", null=True),
        ),
    ]
