"""Adds a table of pauses. ``controls.pause_set`` adopts existing ones from ``KindControl``."""

from typing import Any

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from sekali.migration import PostgresMigration


def names(help_text: str) -> Any:
    return ArrayField(models.TextField(), default=list, help_text=help_text)


class Migration(PostgresMigration):
    dependencies = [("operations", "0074_worker_time")]

    operations = [
        migrations.CreateModel(
            "Pause",
            [
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "key",
                    models.TextField(
                        help_text="The same whenever the same thing is paused.", unique=True
                    ),
                ),
                ("patterns", names("What the operator has named, if that is known.")),
                ("holds", names("The controls that it pauses.")),
                ("slows", names("The kinds that resume at its rate.")),
                (
                    "paused_until",
                    models.DateTimeField(help_text="When it ends by itself.", null=True),
                ),
                (
                    "resume_rate",
                    models.FloatField(help_text="The starts per second after its end.", null=True),
                ),
                ("reason", models.TextField(default="")),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
            },
        ),
    ]
