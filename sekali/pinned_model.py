"""The base class of Sekali's models, which keeps them on the database that ``routing`` names."""

from typing import Any, ClassVar, Self, TypeVar

from django.db import connections, models

from sekali.database import is_postgres, require_postgres
from sekali.routing import home_of

M = TypeVar("M", bound=models.Model)


class PinnedQuerySet(models.QuerySet[M]):
    """On another engine than PostgreSQL the tables don't exist, and count as empty.

    So a project can delete its users and dump its data there.
    """

    _db: str | None

    @property
    def db(self) -> str:
        return self._db or home_of(self.model._meta.app_label)

    def using(self, alias: str | None) -> Self:
        rows = super().using(alias)
        return rows if is_postgres(rows.db) else rows.none()

    def create(self, **fields: Any) -> M:
        require_postgres(connections[self.db])
        return super().create(**fields)


class PinnedManager(models.Manager[M]):
    def get_queryset(self) -> models.QuerySet[M]:
        return PinnedQuerySet(self.model).using(self._db)


class _WithManager(models.Model):
    """Django takes the base manager from the parent, so this option is in no model's migration."""

    objects: ClassVar[PinnedManager[Self]] = PinnedManager()

    class Meta:
        abstract = True
        base_manager_name = "objects"


class PinnedModel(_WithManager):
    """Uses its app's database, also when it is reached through a relation.

    A model's own ``Meta`` must inherit from this one.
    """

    class Meta:
        abstract = True
        required_db_vendor = "postgresql"
