"""The base class of commands that print reports."""

import os
import signal
import sys
from typing import Any

from locks.management.repeated_flags import FlagCheckingCommand
from sekali import discovery
from sekali.database import is_outage


class ReportCommand(FlagCheckingCommand):
    """A command that exits quietly on a broken pipe, as in ``manage.py ... | head``.

    If the database is unavailable, the command prints a message instead of a traceback, since
    operators run these commands during outages.
    """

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
            # Redirect stdout to /dev/null, or Python's flush at exit would fail again.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(128 + signal.SIGPIPE)
        except Exception as error:
            if not is_outage(error) or "--traceback" in argv:
                raise
            reason = str(error.__cause__ or error).partition("\n")[0]
            self.stderr.write(f"CommandError: The database is not available: {reason}")
            sys.exit(1)
