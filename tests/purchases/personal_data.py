"""Exports a user's data, and reads all that the database has stored."""

import io
import json
from typing import Any

from django.core.management import call_command
from django.db import connection


def export(username: str) -> dict[str, Any]:
    out = io.StringIO()
    call_command("export_user", username, stdout=out)
    found: dict[str, Any] = json.loads(out.getvalue())
    return found


def everything_stored() -> str:
    """All rows of all tables, as text."""
    with connection.cursor() as cursor:
        rows = []
        for table in connection.introspection.table_names(cursor):
            cursor.execute(f'SELECT t::text FROM "{table}" AS t')
            rows += [row[0] for row in cursor.fetchall()]
    return "\n".join(rows)
