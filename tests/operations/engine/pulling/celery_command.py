"""Runs the program ``celery`` against the workers of a stack."""

import subprocess

from deploy.local import platform_commands
from tests.lab.processes import Stack


def run_celery(stack: Stack, *arguments: str) -> subprocess.CompletedProcess[str]:
    return stack.lab.launcher.run(platform_commands.celery(stack.env, *arguments), timeout=60)


def celery(stack: Stack, *arguments: str) -> str:
    """Run a command, which must succeed. Returns its output."""
    done = run_celery(stack, *arguments)
    assert done.returncode == 0, f"{arguments}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout
