"""Replaces five check constraints by one, because each slowed down every write of a call."""

from django.contrib.postgres.operations import AddConstraintNotValid
from django.db import migrations, models
from django.db.models import F, Func

from sekali.migration import PostgresMigration

_FUNCTION = """
CREATE FUNCTION operations_fits_state(
    state text, due_at timestamptz, finished_at timestamptz, epoch bigint, claimed_by text,
    result jsonb, error jsonb
) RETURNS boolean LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
BEGIN
    IF state = 'pending' OR state = 'running' THEN
        RETURN due_at IS NOT NULL AND finished_at IS NULL AND result IS NULL AND error IS NULL
            AND (state = 'pending' OR (epoch IS NOT NULL AND claimed_by <> ''));
    END IF;
    RETURN due_at IS NULL AND finished_at IS NOT NULL AND CASE state
        WHEN 'done' THEN error IS NULL
        WHEN 'failed' THEN error IS NOT NULL AND result IS NULL
        WHEN 'dead' THEN error IS NOT NULL AND result IS NULL
        WHEN 'cancelled' THEN result IS NULL
        ELSE false
    END;
END
$$
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0014_due_index")]

    operations = [
        migrations.RunSQL(_FUNCTION, "DROP FUNCTION operations_fits_state"),
        AddConstraintNotValid(
            "operation",
            models.CheckConstraint(
                condition=Func(
                    F("state"),
                    F("due_at"),
                    F("finished_at"),
                    F("epoch"),
                    F("claimed_by"),
                    F("result"),
                    F("error"),
                    function="operations_fits_state",
                    output_field=models.BooleanField(),
                ),
                name="operations_columns_fit_state",
            ),
        ),
        migrations.RemoveConstraint("operation", "operations_state_is_known"),
        migrations.RemoveConstraint("operation", "operations_running_is_claimed"),
        migrations.RemoveConstraint("operation", "operations_ended_is_not_due"),
        migrations.RemoveConstraint("operation", "operations_error_tells_why"),
        migrations.RemoveConstraint("operation", "operations_result_is_of_done"),
    ]
