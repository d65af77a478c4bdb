"""Runs the program ``celery`` against the ``sekali_worker`` processes of a stack."""

import subprocess
from dataclasses import replace

from deploy.local import platform_commands
from tests.lab.processes import Stack


def celery_command(env, *arguments):
    """Return ``celery -A sekali.celery <arguments>``."""
    command = platform_commands.celery(
        {"DJANGO_SETTINGS_MODULE": "config.settings", **env}, *arguments
    )
    argv = ["sekali.celery" if word == "config" else word for word in command.argv]
    return replace(command, argv=argv)


def run_celery(stack: Stack, *arguments: str) -> subprocess.CompletedProcess[str]:
    return stack.lab.launcher.run(celery_command(stack.env, *arguments), timeout=60)


def celery(stack: Stack, *arguments: str) -> str:
    """Run a command, which must succeed. Returns its output."""
    done = run_celery(stack, *arguments)
    assert done.returncode == 0, f"{arguments}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout
