"""Running a management command in the process of the test."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command


def output_of(command: str, *arguments: str) -> str:
    """What ``manage.py <command>`` prints."""
    output = StringIO()
    call_command(command, *arguments, stdout=output)
    return output.getvalue()


def refused(command: str, *arguments: str) -> tuple[str, str]:
    """Run a command that fails. Returns its output and its error."""
    out = StringIO()
    with pytest.raises(CommandError) as error:
        call_command(command, *arguments, stdout=out)
    return out.getvalue(), str(error.value)
