"""Adds details of ``@idempotent`` requests for support staff. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELDS = {
    "method": models.TextField(null=True),
    "path": models.TextField(null=True, help_text="Without its query and its secret parts."),
    "scope": models.TextField(null=True),
    "caller": models.TextField(null=True, help_text="Names a caller that is not a saved user."),
    "repeats": models.IntegerField(db_default=0, help_text="How often the response was repeated."),
    "repeated_at": models.DateTimeField(null=True),
    "ended_at": models.DateTimeField(null=True),
    "is_form": models.BooleanField(db_default=False, help_text="A browser has submitted a form."),
    "messages": models.JSONField(null=True, help_text="What a form's view has told its user."),
    "non_atomic": models.BooleanField(db_default=False, help_text="The key has committed first."),
    "checked_at": models.DateTimeField(null=True, help_text="An operator has checked the outcome."),
}


class Migration(PostgresMigration):
    dependencies = [("operations", "0076_stored_responses")]

    operations = [migrations.AddField("storedresponse", *field) for field in FIELDS.items()]
