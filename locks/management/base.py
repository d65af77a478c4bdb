"""The base class of commands that print reports."""

import os
import signal
import sys
from typing import Any

from django.core.management.base import BaseCommand

from sekali import discovery


class ReportCommand(BaseCommand):
    """Exits quietly when the reader of its output does, as in ``manage.py ... | head``."""

    def execute(self, *args: Any, **options: Any) -> Any:
        discovery.finish_for_operators(is_command=True)
        return super().execute(*args, **options)

    def run_from_argv(self, argv: list[str]) -> None:
        try:
            try:
                super().run_from_argv(argv)
            finally:
                sys.stdout.flush()
        except BrokenPipeError:
            # Python flushes once more when it exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(128 + signal.SIGPIPE)
