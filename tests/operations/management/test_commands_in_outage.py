"""Operators run commands while the database is down."""

import pytest
from django.core.management import execute_from_command_line
from django.db import OperationalError

from tests.lab.connecting import connected_with

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_database(database):
    with connected_with(NAME="missing"):
        yield


@pytest.mark.parametrize(
    "command", ["sekali calls list", "sekali calls show export-1", "sekali tasks list"]
)
def test_a_command_says_so_in_one_line(command, capsys):
    with pytest.raises(SystemExit, match="1"):
        execute_from_command_line(["manage.py", *command.split()])
    assert "The database is not available" in capsys.readouterr().err.splitlines()[-1]


def test_the_traceback_can_be_asked_for():
    with pytest.raises(OperationalError):
        execute_from_command_line(["manage.py", "sekali", "calls", "list", "--traceback"])
