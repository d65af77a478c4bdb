"""Adds operators' controls for each task or operation, and an append-only audit log."""

from django.conf import settings
from django.db import migrations, models
from django.db.models.functions import Now

from sekali.migration import PostgresMigration

# The trigger rejects UPDATE and DELETE. The table's owner may still TRUNCATE it, which can't remove
# single entries unnoticed.
ONLY_GROWS = """
CREATE FUNCTION operations_audit_only_grows() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'The audit log only grows.' USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE TRIGGER operations_audit_only_grows BEFORE UPDATE OR DELETE ON operations_auditentry
    FOR EACH ROW EXECUTE FUNCTION operations_audit_only_grows();
"""
MAY_SHRINK = """
DROP TRIGGER operations_audit_only_grows ON operations_auditentry;
DROP FUNCTION operations_audit_only_grows();
"""


class Migration(PostgresMigration):
    dependencies = [
        ("operations", "0003_messages"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.CreateModel(
            name="KindControl",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=100, unique=True)),
                (
                    "accepting",
                    models.BooleanField(
                        default=True,
                        help_text="New operations are accepted. Repeated requests always are.",
                    ),
                ),
                ("paused", models.BooleanField(default=False, help_text="No operation starts.")),
                (
                    "rate",
                    models.FloatField(
                        blank=True,
                        help_text="The most operations that start in a second.",
                        null=True,
                    ),
                ),
                (
                    "max_running",
                    models.PositiveIntegerField(
                        blank=True,
                        help_text="The most operations that run at the same time.",
                        null=True,
                    ),
                ),
                (
                    "tokens",
                    models.FloatField(
                        db_default=0, help_text="How many operations the rate allows now."
                    ),
                ),
                (
                    "refilled_at",
                    models.DateTimeField(db_default=Now()),
                ),
                (
                    "shed_until",
                    models.DateTimeField(
                        help_text="Load shedding: no new operations are accepted until then.",
                        null=True,
                    ),
                ),
                (
                    "wait",
                    models.PositiveIntegerField(
                        db_default=0,
                        help_text="Seconds after which a refused client may try again.",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            ("rate__isnull", True), ("rate__gt", 0), _connector="OR"
                        ),
                        name="operations_rate_is_positive",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("max_running__isnull", True), ("max_running__gte", 1), _connector="OR"
                        ),
                        name="operations_max_running_is_positive",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="AuditEntry",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField(db_default=Now())),
                (
                    "author_name",
                    models.CharField(
                        help_text="The name of the user, or of the account at the command line.",
                        max_length=200,
                    ),
                ),
                ("action", models.CharField(max_length=50)),
                (
                    "subject",
                    models.CharField(help_text="What was changed, e.g. a kind.", max_length=200),
                ),
                ("before", models.JSONField(null=True)),
                ("after", models.JSONField(null=True)),
                ("reason", models.TextField()),
                (
                    "author",
                    models.ForeignKey(
                        null=True,
                        on_delete=models.PROTECT,
                        related_name="+",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
            ],
            options={
                "verbose_name_plural": "audit entries",
                "indexes": [models.Index(fields=["subject", "-at"], name="operations_audit")],
            },
        ),
        migrations.RunSQL(ONLY_GROWS, MAY_SHRINK),
    ]
