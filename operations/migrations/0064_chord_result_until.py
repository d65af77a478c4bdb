"""Lets the results in a failed chord expire."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0063_validate_inline_constraint")]

    operations = [
        migrations.AddField(
            model_name="chordpart",
            name="result_until",
            field=models.DateTimeField(help_text="When a failed chord loses it.", null=True),
        ),
    ]
