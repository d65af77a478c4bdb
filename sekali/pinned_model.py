"""The base class of Sekali's models, which keeps them on the database that ``routing`` names."""

from typing import Any, ClassVar, Self

from django.db import connections, models

from sekali.database import is_postgres, require_postgres
from sekali.routing import home_of


class PinnedQuerySet[M: models.Model](models.QuerySet[M]):
    """A queryset that ignores routers, and is empty on any database but PostgreSQL.

    Sekali's tables don't exist there, yet a project must be able to delete users and dump data.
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


class PinnedManager[M: models.Model](models.Manager[M]):
    def get_queryset(self) -> models.QuerySet[M]:
        return PinnedQuerySet(self.model).using(self._db)


class _WithManager(models.Model):
    """Makes :class:`PinnedManager` the base manager, which Django uses for related objects.

    Models inherit the base manager from this parent, so the option appears in no migration.
    """

    objects: ClassVar[PinnedManager[Self]] = PinnedManager()

    class Meta:
        abstract = True
        base_manager_name = "objects"


class PinnedModel(_WithManager):
    """A model that uses its app's database, even when it is reached through a relation.

    A subclass's ``Meta`` must inherit from ``PinnedModel.Meta``.
    """

    class Meta:
        abstract = True
        required_db_vendor = "postgresql"
