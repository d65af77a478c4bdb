"""The primary key of operations."""

from typing import Any

from django.db import models

from sekali import task_ids


class OperationIdField(models.UUIDField):  # type: ignore[type-arg]
    """In a query, the id of a Celery task stands for the id of its operation."""

    def get_prep_value(self, value: Any) -> Any:
        id = super().get_prep_value(value)
        return id and task_ids.resolved(id)

    def deconstruct(self) -> Any:
        """The column is an ordinary one."""
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.UUIDField", args, kwargs
