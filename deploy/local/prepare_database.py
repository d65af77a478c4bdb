"""Checks the servers, and runs ``manage.py migrate`` and ``manage.py demo``.

One process for all of them saves some seconds.

Run as ``python -m deploy.local.prepare_database TOKENS_FILE [RUNTIME_ROLE]``.
"""

import io
import sys
import time

import django
from django.core.management import call_command

from operations.operators.diagnostics.checks.refused_servers import refusals

#: Seconds in which the servers must accept the platform. They may be starting.
PATIENCE = 10.0


def main(tokens_file: str, runtime_role: str = "") -> None:
    django.setup()
    if refusal := _refusal():
        sys.exit(refusal)
    call_command("migrate", "--noinput", "--verbosity", "0")
    if runtime_role:
        call_command("grant_roles", runtime=runtime_role)
    # The command prints secrets. The file contains them too.
    call_command("demo", "--tokens-file", tokens_file, stdout=io.StringIO())


def _refusal() -> str:
    """What one of the servers answers after so much time; empty: all accept the platform."""
    deadline, pause = time.monotonic() + PATIENCE, 0.25
    while refusal := next(refusals(), None):
        if time.monotonic() + pause > deadline:
            return str(refusal)
        time.sleep(pause)
        pause *= 2
    return ""


if __name__ == "__main__":
    main(*sys.argv[1:])
