"""Runs management commands in the test's own process, and returns what they write."""

import json
import shlex
from io import StringIO
from typing import Any

from django.core.management import call_command


def command(*arguments):
    """Run a command and return what it writes."""
    output = StringIO()
    call_command(*map(str, arguments), stdout=output, stderr=output)
    return output.getvalue()


def read(*arguments: object) -> Any:
    return json.loads(command(*arguments, "--json"))


def sekali(line):
    call_command("sekali", *shlex.split(line), stdout=(out := StringIO()))
    return out.getvalue()
