"""``docs/schema.sql`` and ``docs/statements.sql`` show today's schema and statements."""

import os

from django.db import connection

from deploy.local import TREE
from tests.lab import statements
from tests.lab.schema import MISSING, PURPOSES, Schema, purposes

FILE = "docs/schema.sql"


def test_the_file_is_current(db):
    """``make schema`` runs this test, and has it write the file first."""
    given = purposes()
    schema = Schema(given)
    if os.environ.get("WRITE_SCHEMA"):
        (TREE / FILE).write_text(schema.text)
    missing = "".join(f'\n{name} = "…"' for name in sorted(schema.names - given.keys()))
    assert not missing, f"Add these lines to {PURPOSES}, then run `make schema`:{missing}"
    unused = sorted(given.keys() - schema.names)
    assert not unused, f"Remove these from {PURPOSES}: {unused}"
    is_current = (TREE / FILE).read_text() == schema.text
    assert is_current, f"The schema or a model's text has changed. Run `make schema` for {FILE}."


def test_a_new_index_shows_up_and_asks_for_its_purpose(db):
    with connection.cursor() as cursor:
        cursor.execute("CREATE INDEX operations_new ON operations_attempt (worker)")
    schema = Schema(purposes())
    assert "operations_new" in schema.names
    assert f"-- {MISSING}\nCREATE INDEX operations_new" in schema.text


def test_the_statements_are_current_and_whole():
    file = TREE / "docs/statements.sql"
    if os.environ.get("WRITE_SCHEMA"):
        file.write_text(statements.text())
    is_current = file.read_text() == statements.text()
    assert is_current, f"A statement has changed. Run `make schema` for {file.name}."
    words = " ".join(file.read_text().split())
    for section in statements.SECTIONS.values():
        assert [p for p in section if " ".join(statements.sql_of(p).split()) not in words] == []
