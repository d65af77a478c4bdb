"""Erases a person's data, and searches every table for what is left."""

import io

from django.core.management import call_command
from django.db import connection

from operations.management.commands import erase_user

ERIN, OTHER = "erin@example.com", "katherin@example.com"


def erase(*arguments, command=None):
    out = io.StringIO()
    call_command(command or erase_user.Command(), "--reason=Her request", *arguments, stdout=out)
    assert ERIN not in out.getvalue()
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
