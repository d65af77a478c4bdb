"""Adds groups of dead letters, bulk actions on them, and payloads that an operator replaced."""

import django.contrib.postgres.fields
import django.db.models.deletion
import django.db.models.functions.datetime
from django.conf import settings
from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
        ("operations", "0006_ledger_totals"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="deadletter",
            options={
                "permissions": [
                    ("replay_deadletter", "Can replay dead letters"),
                    ("discard_deadletter", "Can discard dead letters"),
                    ("view_sensitive", "Can see personal data of operations and dead letters"),
                ]
            },
        ),
        migrations.RemoveIndex(
            model_name="deadletter",
            name="operations_letters_by_state",
        ),
        migrations.AddField(
            model_name="deadletter",
            name="replaced_payload",
            field=models.JSONField(
                help_text="The payload that the client sent, if an operator has edited it.",
                null=True,
            ),
        ),
        migrations.AddIndex(
            model_name="deadletter",
            index=models.Index(fields=["state", "-id"], name="operations_letters_of_state"),
        ),
        migrations.AddIndex(
            model_name="deadletter",
            index=models.Index(fields=["signature", "-id"], name="operations_letters_of_group"),
        ),
        migrations.CreateModel(
            name="LetterGroup",
            fields=[
                ("signature", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("category", models.CharField(max_length=12)),
                ("error_type", models.CharField(blank=True, max_length=200)),
                ("dependency", models.CharField(blank=True, max_length=100)),
                (
                    "message",
                    models.TextField(
                        blank=True, help_text="The message of the newest dead letter."
                    ),
                ),
                (
                    "kinds",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.CharField(max_length=100), default=list, size=None
                    ),
                ),
                (
                    "open",
                    models.BigIntegerField(help_text="Dead letters that wait for a decision."),
                ),
                ("total", models.BigIntegerField(help_text="All dead letters that ever arrived.")),
                ("first_seen", models.DateTimeField()),
                ("last_seen", models.DateTimeField()),
                (
                    "assignee",
                    models.ForeignKey(
                        blank=True,
                        help_text="Who looks after the group.",
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        related_name="+",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("note", models.TextField(blank=True, db_default="", max_length=5000)),
                (
                    "muted_until",
                    models.DateTimeField(
                        blank=True, help_text="Hidden in the list of groups until then.", null=True
                    ),
                ),
            ],
            options={
                "verbose_name": "dead letter group",
                "indexes": [
                    models.Index(fields=["-open", "signature"], name="operations_largest_groups")
                ],
            },
        ),
        migrations.CreateModel(
            name="LetterGroupHour",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("signature", models.CharField(max_length=64)),
                ("hour", models.DateTimeField()),
                ("arrived", models.BigIntegerField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("signature", "hour"), name="operations_one_count_per_hour"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="LetterGroupChange",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("signature", models.CharField(max_length=64)),
                ("kind", models.CharField(max_length=100)),
                (
                    "at",
                    models.DateTimeField(help_text="When the newest of them arrived.", null=True),
                ),
                ("arrived", models.BigIntegerField()),
                ("open", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="ReplayRun",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "action",
                    models.CharField(
                        choices=[("replay", "Replay"), ("discard", "Discard")], max_length=10
                    ),
                ),
                (
                    "filter",
                    models.JSONField(help_text="Which dead letters, as in the URL of their list."),
                ),
                (
                    "digest",
                    models.CharField(help_text="The same for two equal runs.", max_length=64),
                ),
                (
                    "payload",
                    models.JSONField(
                        help_text="Replaces the payload of the one dead letter.", null=True
                    ),
                ),
                (
                    "author",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.PROTECT,
                        related_name="+",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("author_name", models.CharField(max_length=200)),
                ("reason", models.TextField()),
                (
                    "force",
                    models.BooleanField(
                        help_text="Replay also what is outdated: the key has expired, or a newer operation exists."
                    ),
                ),
                (
                    "canary",
                    models.PositiveIntegerField(
                        help_text="The run waits for the end of this many before it replays more."
                    ),
                ),
                ("rate", models.FloatField(help_text="Dead letters decided in a second, at most.")),
                (
                    "failure_limit",
                    models.FloatField(
                        help_text="The run pauses when a larger share of its operations is dead again."
                    ),
                ),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("running", "Running"),
                            ("paused", "Paused"),
                            ("done", "Done"),
                            ("cancelled", "Cancelled"),
                        ],
                        max_length=10,
                    ),
                ),
                ("pause_reason", models.TextField(blank=True, db_default="")),
                (
                    "last_letter",
                    models.BigIntegerField(
                        help_text="Later dead letters do not belong to the run."
                    ),
                ),
                (
                    "collected_to",
                    models.BigIntegerField(
                        db_default=0, help_text="Up to this dead letter the run has its items."
                    ),
                ),
                (
                    "collected",
                    models.BooleanField(db_default=False, help_text="The run has all its items."),
                ),
                ("waiting", models.PositiveIntegerField(db_default=0)),
                ("in_progress", models.PositiveIntegerField(db_default=0)),
                ("succeeded", models.PositiveIntegerField(db_default=0)),
                ("failed", models.PositiveIntegerField(db_default=0)),
                ("skipped", models.PositiveIntegerField(db_default=0)),
                ("succeeded_before", models.PositiveIntegerField(db_default=0)),
                ("failed_before", models.PositiveIntegerField(db_default=0)),
                (
                    "tokens",
                    models.FloatField(db_default=0, help_text="How many the rate allows now."),
                ),
                (
                    "advanced_at",
                    models.DateTimeField(db_default=django.db.models.functions.datetime.Now()),
                ),
                (
                    "created_at",
                    models.DateTimeField(db_default=django.db.models.functions.datetime.Now()),
                ),
                (
                    "starts_at",
                    models.DateTimeField(
                        help_text="Until then a cancel undoes the whole decision."
                    ),
                ),
                ("finished_at", models.DateTimeField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(
                        condition=models.Q(
                            ("state", "running"), ("in_progress__gt", 0), _connector="OR"
                        ),
                        fields=["advanced_at"],
                        name="operations_active_runs",
                    )
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["running", "paused", "done", "cancelled"])
                        ),
                        name="operations_run_state_is_known",
                    ),
                    models.UniqueConstraint(
                        condition=models.Q(("state__in", ("running", "paused"))),
                        fields=("digest",),
                        name="operations_no_equal_runs",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="ReplayRunKey",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "author",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("key", models.CharField(max_length=255)),
                (
                    "run",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="keys",
                        to="operations.replayrun",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("author", "key"), name="operations_one_run_per_key"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="ReplayItem",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "run",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="items",
                        to="operations.replayrun",
                    ),
                ),
                ("letter", models.BigIntegerField()),
                ("operation", models.UUIDField(null=True)),
                ("seq", models.BigIntegerField(help_text="The run keeps the order of acceptance.")),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("waiting", "Waiting"),
                            ("in_progress", "In Progress"),
                            ("succeeded", "Succeeded"),
                            ("failed", "Failed"),
                            ("skipped", "Skipped"),
                        ],
                        max_length=11,
                    ),
                ),
                (
                    "note",
                    models.TextField(blank=True, db_default="", help_text="Why it was skipped."),
                ),
            ],
            options={
                "indexes": [
                    models.Index(fields=["run", "state", "seq"], name="operations_items_in_order")
                ],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("run", "letter"), name="operations_one_item_a_letter"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            (
                                "state__in",
                                ["waiting", "in_progress", "succeeded", "failed", "skipped"],
                            )
                        ),
                        name="operations_item_state_is_known",
                    ),
                ],
            },
        ),
    ]
