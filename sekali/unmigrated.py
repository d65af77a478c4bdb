"""Gives Sekali its full schema in a test database that is created without migrations.

Django would create the tables from the models, which know nothing of Sekali's functions, triggers
and sequences. So a placeholder, called a stand-in, takes the place of each table while Django
creates the project's tables. Afterwards the stand-ins are dropped, and Sekali's migrations run.
"""

from typing import Any

from django.apps import apps as installed
from django.contrib.auth import get_user_model
from django.db import connections, router, transaction
from django.db.migrations import Migration
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import Model
from django.db.models.signals import post_migrate, pre_migrate

from sekali.database import is_postgres

_LABELS = ("locks", "operations")
#: The table comment that marks a stand-in, since a database kept between test runs may have some.
_MARK = "Replaced by the migrations of Sekali"
_STAND_INS = f"""
SELECT oid::regclass::text FROM pg_class
WHERE relkind = 'r' AND pg_table_is_visible(oid) AND obj_description(oid, 'pg_class') = '{_MARK}'
"""  # noqa: S608
_FOREIGN_KEYS = """
SELECT format('ALTER TABLE %%s ADD CONSTRAINT %%I %%s',
              conrelid::regclass, conname, pg_get_constraintdef(oid))
FROM pg_constraint WHERE contype = 'f' AND confrelid = ANY(%s::text[]::regclass[])
"""
_waiting: set[str] = set()


def connect(app: Any) -> None:
    pre_migrate.connect(_add_stand_ins, sender=app)
    # Replace the placeholder tables at the first ``post_migrate`` signal of any app, because that
    # app's receivers may already call tasks.
    post_migrate.connect(_replace_stand_ins)


def _add_stand_ins(sender: Any, using: str, **_: Any) -> None:
    models = router.get_migratable_models(sender, using)
    if not is_postgres(using):
        # Create stand-ins for the tables that the project refers to. SQLite rejects writes to a
        # table whose foreign key leads to a missing table.
        _create([model for model in models if _project_refers_to(model)], using)
    elif MigrationLoader.migrations_module(sender.label)[0] is None:
        _create(models, using)
        _waiting.add(using)


def _project_refers_to(model: type[Model]) -> bool:
    fields = (field for other in installed.get_models(True) for field in other._meta.local_fields)
    return any(
        field.related_model is model and field.model._meta.app_label not in _LABELS
        for field in fields
    )


def _create(models: list[type[Model]], using: str) -> None:
    """Create the missing tables, with only as much as a foreign key or a join needs."""
    database = connections[using]
    quoted = database.ops.quote_name
    existing = database.introspection.table_names() if models else []
    with transaction.atomic(using), database.cursor() as cursor:
        for options in (model._meta for model in models):
            if options.proxy or options.db_table in existing:
                continue
            columns = ", ".join(
                f"{quoted(str(field.column))} "
                + (f"{field.rel_db_type(database)} UNIQUE" if field.unique else "text")
                for field in options.local_fields
            )
            cursor.execute(f"CREATE TABLE {quoted(options.db_table)} ({columns})")
            if is_postgres(using):
                cursor.execute(f"COMMENT ON TABLE {quoted(options.db_table)} IS '{_MARK}'")


def _replace_stand_ins(using: str, **_: Any) -> None:
    if using not in _waiting:
        return
    _waiting.remove(using)
    database = connections[using]
    with database.cursor() as cursor:
        cursor.execute(_STAND_INS)
        tables = [table for (table,) in cursor.fetchall()]
        # Stop if the users' table is missing, as without --run-syncdb. Sekali's tables refer to it.
        has_users = get_user_model()._meta.db_table in database.introspection.table_names()
        if not (tables and has_users):
            return
        cursor.execute(_FOREIGN_KEYS, [tables])
        foreign_keys = [statement for (statement,) in cursor.fetchall()]
        cursor.execute(f"DROP TABLE {', '.join(tables)} CASCADE")
    state = ProjectState()
    for model in _project_models():
        state.add_model(_without_links_to_sekali(model))
    for migration in _migrations():
        if any(table.startswith(f"{migration.app_label}_") for table in tables):
            with database.schema_editor(atomic=migration.atomic) as editor:
                state = migration.apply(state, editor)
        else:
            state = migration.mutate_state(state)
    with database.cursor() as cursor:
        for statement in foreign_keys:
            cursor.execute(statement)


def _project_models() -> set[type[Model]]:
    """Return the user and group models, and every model that they refer to.

    Sekali's migrations need only those, and rendering all of a project's models would take seconds.
    """
    found: set[type[Model]] = set()
    unread: list[Any] = [get_user_model()]
    if installed.is_installed("django.contrib.auth"):
        unread.append(installed.get_model("auth.Group"))
    while unread:
        model = unread.pop()
        options = model._meta
        if model in found or options.app_label in _LABELS or options.auto_created:
            continue
        found.add(model)
        unread += options.parents
        unread += (field.related_model for field in options.local_fields if field.is_relation)
        for field in options.local_many_to_many:
            unread += (field.related_model, field.remote_field.through)
    return found


def _without_links_to_sekali(model: type[Model]) -> ModelState:
    state = ModelState.from_model(model)
    for field in (*model._meta.local_fields, *model._meta.local_many_to_many):
        related: Any = field.related_model
        if related and related._meta.app_label in _LABELS:
            del state.fields[field.name]
    return state


class _Loader(MigrationLoader):
    @classmethod
    def migrations_module(cls, app_label: str) -> tuple[str | None, bool]:
        return f"{app_label}.migrations" if app_label in _LABELS else None, True


def _migrations() -> list[Migration]:
    """Return Sekali's migrations: the squashed one first, and then the others by their numbers."""
    loader = _Loader(None, load=False)
    loader.load_disk()
    found = loader.disk_migrations
    replaced = {key for migration in found.values() for key in migration.replaces}
    keys = sorted(found.keys() - replaced, key=lambda key: (not found[key].replaces, key))
    return [found[key] for key in keys]
