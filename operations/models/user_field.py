"""The foreign key with which Sekali's rows refer to a user."""

from typing import Any

from django.db import models

from sekali import tenants


class UserField(models.ForeignKey):
    """Applies ``on_delete`` only to the rows of the user who is deleted.

    If each tenant has its own table of users, the same id in another tenant is another person. The
    column is that of a plain foreign key, and so migrations see one.
    """

    def __init__(self, to: Any, on_delete: Any, **options: Any) -> None:
        def in_tenant(collector: Any, field: Any, rows: Any, using: str) -> None:
            on_delete(collector, field, _of_tenant(rows), using)

        # Keep Django from loading the rows only to see whether there are any.
        in_tenant.lazy_sub_objs = True  # type: ignore[attr-defined]
        super().__init__(to, in_tenant, **options)
        self._on_delete = on_delete

    def deconstruct(self) -> Any:
        name, _, args, options = super().deconstruct()
        return name, "django.db.models.ForeignKey", args, options | {"on_delete": self._on_delete}


def _of_tenant(rows: Any) -> Any:
    if not (tenants.schema() and (tenant := tenants.of_users())):
        return rows
    if hasattr(rows.model, "tenant"):
        return rows.filter(tenant=tenant)
    if hasattr(rows.model, "scope"):
        return rows.filter(models.Q(scope=tenant) | models.Q(scope__startswith=f"{tenant}/"))
    return rows.none()  # the other tables refer to the users of the public schema
