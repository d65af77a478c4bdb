"""Makes a process that starts before ``migrate`` log one warning and wait for the migrations."""

import time
from collections.abc import Callable
from importlib import import_module
from pkgutil import iter_modules

from django.db import InterfaceError, OperationalError, ProgrammingError, connections
from django.db.migrations.loader import MigrationLoader
from psycopg.errors import UndefinedTable

from operations.observability import logs, traces
from operations.observability.liveness import show_life
from sekali.routing import home_of

log = logs.get_logger(__name__)

#: Seconds between two checks for missing migrations.
INTERVAL = 1.0


def _sleep(seconds: float) -> bool:
    show_life()
    time.sleep(seconds)
    return False


def wait_for_migrations(
    stopping: Callable[[float], bool] = _sleep, *, needs_database: bool = False
) -> bool:
    """Wait until Sekali's migrations are applied. Return False if asked to stop first.

    :param stopping: waits for the given seconds, and returns whether to stop
    :param needs_database: also wait while the database does not respond, since it may be unmigrated
    """
    logged = None
    while True:
        try:
            with traces.unrecorded():
                missing = _missing()
            if not missing:
                return True
            event, reason = "migrations_missing", f"Run 'manage.py migrate', for {missing[0]}."
        except (OperationalError, InterfaceError) as error:
            if not (needs_database or logged):
                return True
            event, reason = "database_unavailable", str(error)
        if event != logged:
            logged = event
            log.warning(event, extra={"reason": reason})
        if stopping(INTERVAL):
            return False


def _missing() -> list[str]:
    """Return Sekali's unapplied migrations, such as ``["locks.0002_invalidation"]``."""
    missing = []
    for app in ("operations", "locks"):
        if (module := MigrationLoader.migrations_module(app)[0]) is None:
            continue
        database = connections[home_of(app)]
        try:
            with database.cursor() as cursor:
                cursor.execute("SELECT name FROM django_migrations WHERE app = %s", [app])
                applied = {name for (name,) in cursor.fetchall()}
        except ProgrammingError as error:
            if not isinstance(error.__cause__, UndefinedTable):
                continue  # assume that all are applied: the role may lack access to this table
            applied = set()
        finally:
            database.close()
        # List the files, because Django's loader would import the whole project's migrations. Leave
        # out the squashed migration, which is recorded under the names that it replaces.
        files = iter_modules(import_module(module).__path__)
        names = {each.name for each in files if each.name != "initial_squashed"}
        missing += [f"{app}.{name}" for name in sorted(names - applied)]
    return missing
