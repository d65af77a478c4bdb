"""Erases a person's data, and searches every table for what is left."""

import io

from django.core.management import CommandError, call_command
from django.db import connection

from operations.management.commands import erase_user

ERIN, OTHER = "erin@example.com", "katherin@example.com"


def erase(*arguments, command=None):
    """Return the report. The exit code must be 3 if the report lists what was left, or else 0."""
    out, code = io.StringIO(), 0
    try:
        call_command(
            command or erase_user.Command(), "--reason=Her request", *arguments, stdout=out
        )
    except CommandError as error:
        if (code := error.returncode) != 3:
            raise
    assert ERIN not in out.getvalue()
    assert code == (3 if "\nLeft " in out.getvalue() else 0)
    return out.getvalue()


def tables_with(pattern=f"(?<!kath){ERIN}"):
    """Ask PostgreSQL, without the code under test."""
    with connection.cursor() as cursor:
        return {
            table.removeprefix("operations_")
            for table in connection.introspection.table_names()
            if table.startswith(("operations_", "locks_"))
            and cursor.execute(f"SELECT 1 FROM {table} AS t WHERE t::text ~ %s", [pattern]).rowcount
        }
