"""What all of Sekali's SQL shares: its cursors, and the test for an outage."""

from typing import Any

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, InterfaceError, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from psycopg.errors import ProgramLimitExceeded, ReadOnlySqlTransaction

from sekali.error_causes import causes_of

#: The classes of SQLSTATE with which the server refuses a commit: an error in the data, a
#: constraint, a conflict between transactions, and an exception in a deferred trigger.
_REFUSALS = ("22", "23", "40", "P0")
_COMPLETION_UNKNOWN = "40003"


class DatabaseUnavailable(Exception):
    """The database does not respond, or the statement failed at every try. Try again later."""


def is_outage(error: BaseException) -> bool:
    """Whether the database could not run a statement that may succeed later.

    Unless the server itself has refused the statement, nobody knows whether it has committed.
    """
    for each in causes_of(error):
        if isinstance(each, OperationalError | InterfaceError):
            return not isinstance(each.__cause__, ProgramLimitExceeded)
        if not isinstance(each, DatabaseUnavailable):
            return is_read_only(each)
    return True


def is_read_only(error: BaseException) -> bool:
    """Whether the server refused a change because it is a standby, or under maintenance."""
    return isinstance(error.__cause__, ReadOnlySqlTransaction)


def refuses_commit(error: BaseException) -> bool:
    """Whether this error of a COMMIT proves a rollback. After a lost connection nobody knows."""
    code = getattr(error.__cause__, "sqlstate", None) if isinstance(error, Error) else None
    return code is not None and code.startswith(_REFUSALS) and code != _COMPLETION_UNKNOWN


def is_postgres(alias: str = DEFAULT_DB_ALIAS) -> bool:
    return connections[alias].vendor == "postgresql"


def require_postgres(database: BaseDatabaseWrapper) -> None:
    """
    :raises ImproperlyConfigured: it is another kind of database
    """
    if database.vendor != "postgresql":
        raise ImproperlyConfigured(
            f"Sekali needs PostgreSQL, but the {database.alias} database is "
            f"{database.display_name}. Use PostgreSQL 15 or later as "
            f"DATABASES[{database.alias!r}] wherever operations run, also in their tests."
        )


def sql_cursor(database: BaseDatabaseWrapper | None = None) -> CursorWrapper:
    """A cursor that writes the parameters into the statement, as Django's does by default.

    With ``server_side_binding``, PostgreSQL could not infer the types of some parameters.

    :param database: by default, ``default``
    """
    database = database or connections[DEFAULT_DB_ALIAS]
    require_postgres(database)
    wrapper: Any = database.cursor()
    if database.settings_dict["OPTIONS"].get("server_side_binding"):
        wrapper.cursor = psycopg.ClientCursor(database.connection)
    return wrapper  # type: ignore[no-any-return]
