"""Lets a bulk action count refused and postponed calls. Earlier bulk actions keep their counts."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0114_beat_entry_tick")]

    operations = [
        migrations.AddField("replayrun", name, models.PositiveIntegerField(db_default=0))
        for name in ("refused", "refused_before", "postponed")
    ]
