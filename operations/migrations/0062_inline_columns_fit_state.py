"""Rewrites the constraint ``operations_columns_fit_state`` without a function.

The rule stays the same. The function made each new connection load PL/pgSQL.
"""

from importlib import import_module

from django.contrib.postgres.operations import AddConstraintNotValid
from django.db import migrations, models
from django.db.models import Q

from sekali.migration import PostgresMigration

_FUNCTION = import_module("operations.migrations.0015_columns_fit_state")._FUNCTION
_FITS_OPEN = Q(
    due_at__isnull=False, finished_at__isnull=True, result__isnull=True, error__isnull=True
) & (Q(state="pending") | (Q(state="running", epoch__isnull=False) & ~Q(claimed_by="")))
_FITS_ENDED = Q(due_at__isnull=True, finished_at__isnull=False) & (
    Q(state="done", error__isnull=True)
    | Q(state="cancelled", result__isnull=True)
    | ((Q(state="failed") | Q(state="dead")) & Q(result__isnull=True, error__isnull=False))
)


class Migration(PostgresMigration):
    dependencies = [("operations", "0061_no_kind_bookmarks")]

    operations = [
        migrations.RemoveConstraint("operation", "operations_columns_fit_state"),
        AddConstraintNotValid(
            "operation",
            models.CheckConstraint(
                condition=_FITS_OPEN | _FITS_ENDED, name="operations_columns_fit_state"
            ),
        ),
        migrations.RunSQL("DROP FUNCTION operations_fits_state", _FUNCTION),
    ]
