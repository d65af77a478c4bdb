"""The foreign key with which Sekali's rows refer to a user."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import IntegrityError, models

from sekali import tenants


class UserField(models.ForeignKey):
    """Applies ``on_delete`` only to the rows of the user who is deleted.

    If each tenant has its own table of users, the same id in another tenant is another person. The
    column is that of a plain foreign key, and so migrations see one. Its constraint refers to the
    public table, so a user of that table is protected while a tenant's row has the same id.
    """

    def __init__(self, to: Any, on_delete: Any, **options: Any) -> None:
        def in_tenant(collector: Any, field: Any, rows: Any, using: str) -> None:
            own = of_users_here(rows.model)
            if own and not tenants.schema() and (other := rows.exclude(own)[:1]):
                models.PROTECT(collector, field, other, using)
            on_delete(collector, field, rows.filter(own), using)

        # Keep Django from loading the rows only to see whether there are any.
        in_tenant.lazy_sub_objs = True  # type: ignore[attr-defined]
        super().__init__(to, in_tenant, **options)
        self._on_delete = on_delete

    def deconstruct(self) -> Any:
        name, _, args, options = super().deconstruct()
        return name, "django.db.models.ForeignKey", args, options | {"on_delete": self._on_delete}


class MissingUser(ValueError):
    """A row names a user who isn't in the table to which its foreign key refers."""


@contextmanager
def user_checked() -> Iterator[None]:
    """Turn the error of such a foreign key into :class:`MissingUser`.

    This can't work inside the caller's transaction, where the key is checked only at the commit.
    """
    try:
        yield
    except IntegrityError as error:
        if not (found := re.search(r'"operations_.*\((owner|user)_id\)=', str(error), re.DOTALL)):
            raise
        table = " in the public table of users" if tenants.schema() else ""
        raise MissingUser(f"{found[1]} is not an existing user{table}.") from error


def of_users_here(model: type[models.Model]) -> models.Q:
    """Return the condition that a row refers to the table of users which this schema sees."""
    tenant, is_public = tenants.of_users(), not tenants.schema()
    if tenant is None:
        return models.Q()
    if hasattr(model, "tenant"):
        return _is_empty("tenant") if is_public else models.Q(tenant=tenant)
    if hasattr(model, "scope"):
        named = models.Q(scope=tenant) | models.Q(scope__startswith=f"{tenant}/")
        return named | _is_empty("scope") if is_public else named
    # The other tables refer to the users of the public schema.
    return models.Q() if is_public else models.Q(pk__in=[])


def _is_empty(column: str) -> models.Q:
    return models.Q((column, "")) | models.Q((column, None))
