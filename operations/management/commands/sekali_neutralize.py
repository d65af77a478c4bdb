"""``manage.py sekali_neutralize DEPLOYMENT [--reason REASON]``."""

import argparse
from typing import Any

from django.core.management.base import CommandError
from django.db import transaction

from locks.management.base import ReportCommand
from operations.controls import audit, workers
from operations.management.author import add_author_arguments, author_of
from operations.models import ReplayRun
from operations.schedules.declared import CHORES
from operations.selection import runs
from operations.selection.unfinished_runs import OPEN
from operations.states import copies
from sekali.conf import conf


class Command(ReportCommand):
    help = "End all unfinished work in a copy of a database. Without --reason, only count it."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("deployment", help="The copy's SEKALI_DEPLOYMENT, as a confirmation.")
        add_author_arguments(parser, reason_required=False)
        parser.set_defaults(reason=None)

    def handle(self, *_: Any, **options: Any) -> None:
        is_preview = options["reason"] is None
        if not (is_preview or options["reason"].strip()):
            raise CommandError("--reason is empty. Give a reason for the audit log.")
        _check_that_it_is_a_copy(options["deployment"])
        with transaction.atomic():
            counts = _neutralize(author_of(options["by"]), options["reason"] or "A preview")
            transaction.set_rollback(is_preview)
        for label, number in counts.items():
            self.stdout.write(f"{label}: {number:,}.")
        if is_preview:
            self.stdout.write("Nothing was changed. To go ahead, add a --reason for the audit log.")


def _check_that_it_is_a_copy(deployment: str) -> None:
    """Refuse the two likely mistakes: production's settings, and production's database."""
    if not conf.SEKALI_DEPLOYMENT:
        raise CommandError("Give the copy a SEKALI_DEPLOYMENT of its own, such as 'staging'.")
    if deployment != conf.SEKALI_DEPLOYMENT:
        raise CommandError(
            f"These are the settings of {conf.SEKALI_DEPLOYMENT!r}, not of {deployment!r}."
        )
    if names := [worker.name for worker in workers.running() if not worker.is_lost]:
        raise CommandError(
            f"Processes use this database, such as {names[0]}. If it is a copy, stop its own "
            "processes. Those of the original drop out within a minute or two."
        )


def _neutralize(author: audit.Author, reason: str) -> dict[str, int]:
    unfinished = list(ReplayRun.objects.filter(state__in=OPEN).values_list("pk", flat=True))
    for run in unfinished:
        runs.cancel(run, author, reason)
    counts = {
        "Calls and operations cancelled": copies.cancel_all(),
        "Dead letters discarded": copies.discard_letters(by=author.user, reason=reason),
        "Runs cancelled": len(unfinished),
        "Schedules paused": copies.pause_schedules(spared=list(CHORES)),
    }
    subject = f"deployment:{conf.SEKALI_DEPLOYMENT}"[:200]
    audit.record(author, "deployment.neutralize", subject, reason=reason, after=counts)
    return counts
