"""The field for the primary key of ``Operation``."""

from typing import Any

from django.db import models

from operations.formats import task_ids


class OperationIdField(models.UUIDField):
    """A UUID field whose lookups also accept a Celery task id in place of its call's id."""

    def get_prep_value(self, value: Any) -> Any:
        id = super().get_prep_value(value)
        return id and task_ids.resolved(id)

    def deconstruct(self) -> Any:
        """Appear as a plain ``UUIDField`` in migrations, since the column is the same."""
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.UUIDField", args, kwargs
