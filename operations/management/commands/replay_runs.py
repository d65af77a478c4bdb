"""``manage.py replay_runs``: list and show bulk actions, or pause, resume, pace or cancel one.

A bulk action is one decision about many calls, such as replaying dead letters. The commands
``dead_letters`` and ``sekali_tasks`` start them.
"""

import argparse
from typing import Any

from django.core.management.base import CommandError

from locks.management.base import ReportCommand
from operations.bulk_actions import runs
from operations.bulk_actions.runs import WrongState
from operations.management import rate_option
from operations.management.author import add_author_arguments, author_of
from operations.management.run_output import (
    exit_unless_complete,
    wait_for_end,
    write_run,
    write_runs,
)
from operations.models import ReplayRun

#: The columns that this command can change.
_CONTROLS = "state", "rate", "pause_reason", "succeeded_before", "failed_before"
_HELP = {
    "pause": "Pause a bulk action.",
    "resume": "Resume a bulk action. Earlier failures no longer count towards its limit.",
    "rate": "Change the rate of a bulk action.",
    "cancel": "Cancel a bulk action. Within the first seconds this undoes the whole decision.",
}


class Command(ReportCommand):
    help = "Show bulk actions, and control them."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        listing = actions.add_parser("list", help="List the latest hundred bulk actions.")
        show = actions.add_parser("show", help="Show the progress of a bulk action.")
        show.add_argument("run", type=int, metavar="ID", help="The bulk action's number.")
        show.add_argument(
            "--wait",
            action="store_true",
            help="Show progress to the end. Exit with 3 after a pause or failures.",
        )
        for action, text in _HELP.items():
            control = actions.add_parser(action, help=text)
            control.add_argument("run", type=int, metavar="ID", help="The bulk action's number.")
            if action in ("resume", "rate"):
                control.add_argument(
                    "--rate",
                    type=rate_option.per_second,
                    required=action == "rate",
                    help=f"The highest rate, {rate_option.EXAMPLES}.",
                )
            add_author_arguments(control, reason_required=False)
            control.add_argument("--json", action="store_true", help="Write JSON.")
        for reading in (listing, show):
            reading.add_argument("--json", action="store_true", help="Write JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        if options["action"] == "list":
            latest = list(ReplayRun.objects.order_by("-pk")[:100])
            write_runs(self.stdout, latest, as_json=options["json"])
            return
        controls = ReplayRun.objects.filter(pk=options["run"]).values(*_CONTROLS)
        before = None if options["action"] == "show" else controls.first()
        try:
            run = self._run(options)
        except ReplayRun.DoesNotExist as error:
            raise CommandError(
                f"There is no run {options['run']}. 'manage.py sekali bulk-actions list' shows all."
            ) from error
        except (WrongState, ValueError) as error:
            raise CommandError(str(error)) from error
        if before and before == controls.first():
            self.stderr.write("Nothing was changed.", str)
        write_run(self.stdout, run, as_json=options["json"])
        if options.get("wait"):
            exit_unless_complete(run)

    def _run(self, options: dict[str, Any]) -> ReplayRun:
        """Carry out the subcommand, and return the bulk action in its resulting state."""
        id = options["run"]
        if options["action"] == "show":
            run = ReplayRun.objects.get(pk=id)
            return wait_for_end(run) if options["wait"] else run
        author, reason = author_of(options["by"]), options["reason"]
        match options["action"]:
            case "pause":
                return runs.pause(id, author, reason)
            case "resume":
                return runs.resume(id, author, reason, rate=options["rate"])
            case "rate":
                return runs.change_rate(id, author, options["rate"], reason)
            case _:
                return runs.cancel(id, author, reason)
