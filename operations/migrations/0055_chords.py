"""Adds the tables that count a Celery chord's finished parts, and a call's canvas position."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [
        ("operations", "0054_searchable"),
    ]

    operations = [
        migrations.AddField(
            model_name="operation",
            name="canvas",
            field=models.JSONField(help_text="A call's place among those linked to it.", null=True),
        ),
        migrations.CreateModel(
            name="Chord",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("canvas", models.TextField()),
                (
                    "task",
                    models.TextField(help_text="A part's task, whose application sends the body."),
                ),
                ("deployment", models.TextField(null=True)),
                (
                    "state",
                    models.TextField(
                        db_default="counting", help_text="counting, failed, sending or sent"
                    ),
                ),
                (
                    "size",
                    models.IntegerField(
                        help_text="Only the last part of the header knows it.", null=True
                    ),
                ),
                (
                    "added",
                    models.IntegerField(db_default=0, help_text="Parts from add_to_chord()."),
                ),
                ("ended", models.IntegerField(db_default=0)),
                ("succeeded", models.IntegerField(db_default=0)),
                (
                    "body",
                    models.BinaryField(help_text="Its signature, until it is sent.", null=True),
                ),
                ("serializer", models.TextField(help_text="That of the body.")),
                (
                    "context",
                    models.JSONField(help_text="What the body inherits from a part.", null=True),
                ),
                ("due_at", models.DateTimeField(help_text="When the dispatcher looks at it next.")),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "indexes": [
                    models.Index(fields=["due_at"], name="operations_chords_due"),
                    models.Index(fields=["canvas"], name="operations_chords_of_canvas"),
                ],
            },
        ),
        migrations.CreateModel(
            name="ChordPart",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("chord", models.UUIDField()),
                ("position", models.IntegerField()),
                ("task_id", models.TextField()),
                ("succeeded", models.BooleanField()),
                (
                    "repaired",
                    models.BooleanField(db_default=False, help_text="It had failed before."),
                ),
                (
                    "result",
                    models.BinaryField(help_text="As the result backend encodes it.", null=True),
                ),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "constraints": [
                    models.UniqueConstraint(
                        fields=("chord", "position", "task_id"),
                        name="operations_one_ending_per_part",
                    )
                ],
            },
        ),
    ]
