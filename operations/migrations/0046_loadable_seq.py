"""``manage.py loaddata`` may give ``seq`` its value."""

from django.db import migrations

from sekali.migration import PostgresMigration

GENERATED = "ALTER TABLE operations_operation ALTER COLUMN seq SET GENERATED {}"


class Migration(PostgresMigration):
    dependencies = [("operations", "0045_task_ending_indexes")]

    operations = [
        migrations.RunSQL(GENERATED.format("BY DEFAULT"), GENERATED.format("ALWAYS")),
    ]
