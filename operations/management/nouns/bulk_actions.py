"""``manage.py sekali bulk-actions``: list and show bulk actions, or control one.

A bulk action is one decision about many calls, such as replaying dead letters.
"""

import argparse
from typing import Any

from django.core.management.base import CommandError

from operations.management import rate_option
from operations.management.author import add_author_arguments, author_of
from operations.management.run_output import (
    exit_unless_complete,
    wait_for_end,
    write_run,
    write_runs,
)
from operations.management.verb_command import VerbCommand
from operations.models import ReplayRun
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.runs import WrongState

#: The columns that this command can change.
_CONTROLS = "state", "rate", "pause_reason", "succeeded_before", "refused_before", "failed_before"


class Command(VerbCommand):
    verbs = {
        "list": "List the latest hundred bulk actions.",
        "show": "Show the progress of a bulk action.",
        "pause": "Pause a bulk action.",
        "resume": "Resume a bulk action. Earlier failures no longer count towards its limit.",
        "rate": "Change the rate of a bulk action.",
        "cancel": "Cancel a bulk action. Within the first seconds this undoes the whole decision.",
    }

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        if self.verb != "list":
            parser.add_argument("run", type=int, metavar="ID", help="The bulk action's number.")
        if self.verb in ("resume", "rate"):
            parser.add_argument(
                "--rate",
                type=rate_option.per_second,
                required=self.verb == "rate",
                help=f"The highest rate, {rate_option.EXAMPLES}.",
            )
        if self.verb == "show":
            parser.add_argument(
                "--wait",
                action="store_true",
                help="Show progress to the end. Exit with 3 after a pause or failures.",
            )
        elif self.verb != "list":
            add_author_arguments(parser, reason_required=False)
        parser.add_argument("--json", action="store_true", help="Write JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        if self.verb == "list":
            latest = list(ReplayRun.objects.order_by("-pk")[:100])
            write_runs(self.stdout, latest, as_json=options["json"])
            return
        controls = ReplayRun.objects.filter(pk=options["run"]).values(*_CONTROLS)
        before = None if self.verb == "show" else controls.first()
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
        """Carry out the verb, and return the bulk action in its resulting state."""
        id = options["run"]
        if self.verb == "show":
            run = ReplayRun.objects.get(pk=id)
            return wait_for_end(run) if options["wait"] else run
        author, reason = author_of(options["by"]), options["reason"]
        match self.verb:
            case "pause":
                return runs.pause(id, author, reason)
            case "resume":
                return runs.resume(id, author, reason, rate=options["rate"])
            case "rate":
                return runs.change_rate(id, author, options["rate"], reason)
            case _:
                return runs.cancel(id, author, reason)
