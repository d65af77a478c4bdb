"""Constraints of the tables."""

import pytest
from django.db import IntegrityError, connection

from tests.lab.accepting import accept

pytestmark = pytest.mark.usefixtures("database")


def test_the_schema_refuses_impossible_combinations() -> None:
    id = accept(publish=False)
    for change in (
        "state = 'lost'",
        "state = 'running'",
        "state = 'done'",
        "due_at = NULL",
        "error = '{}'",
        "result = '{}'",
        "attempts = -1",
    ):
        with pytest.raises(IntegrityError), connection.cursor() as cursor:
            cursor.execute(f"UPDATE operations_operation SET {change} WHERE id = %s", [id])
