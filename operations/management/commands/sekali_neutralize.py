"""``manage.py sekali_neutralize``: end all unfinished work in a copy of a database.

Workers on the copy would otherwise run the original's calls a second time. Without ``--reason``,
the command only counts that work.
"""

import argparse
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError
from django.db import connection, transaction
from django.db.models.functions import Now
from django.utils import timezone

from locks.management.base import ReportCommand
from operations.calling.schedules.declared import CHORES
from operations.management.author import add_author_arguments, author_of
from operations.models import Node, Operation, ReplayRun
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.unfinished_runs import OPEN
from operations.store import neutralizing
from operations.store.controls import audit, workers
from operations.store.controls.operation_conditions import first_id
from sekali.conf import conf

#: If another deployment has stored a call this recently, the database is taken to be in live use,
#: and not a copy.
_RECENT = timedelta(minutes=2)
#: Extra time when searching calls by id. An id contains its caller's time, which may be behind.
_CLOCK_ALLOWANCE = timedelta(minutes=10)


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
        self.stderr.write(_about_database(), str)
        _check_that_it_is_a_copy(options["deployment"])
        with transaction.atomic():
            counts = _neutralize(author_of(options["by"]), options["reason"] or "A preview")
            transaction.set_rollback(is_preview)
        for label, number in counts.items():
            self.stdout.write(f"{label}: {number:,}.")
        if is_preview:
            self.stdout.write("Nothing was changed. To go ahead, add a --reason for the audit log.")


def _about_database() -> str:
    """Return a sentence that names the database and its host.

    The values come from the connection, since the settings may leave them to ``PGHOST`` or a
    service.
    """
    connection.ensure_connection()
    info = connection.connection.info
    return f"This is the database {info.dbname} on {info.host}, port {info.port}."


def _check_that_it_is_a_copy(deployment: str) -> None:
    """Raise ``CommandError`` if the settings or the database seem to be production's."""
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
    if caller := _other_recent_caller():
        raise CommandError(
            f"{caller} has stored a call in this database in the last two minutes. If it is a "
            "copy that was made just now, try again in two minutes."
        )


def _other_recent_caller() -> str:
    """Return who else has recently stored a call in this database, or "".

    Production stores calls even while its workers are stopped. Open connections would prove
    nothing, because a pooler shares and keeps them. Deployment names are compared literally, since
    the usual comparison treats two deployments on one broker as the same.
    """
    earliest = first_id((timezone.now() - _RECENT - _CLOCK_ALLOWANCE).timestamp())
    recent = Operation.objects.filter(pk__gte=earliest, created_at__gt=Now() - _RECENT)
    names = set(recent.order_by().values_list("deployment", flat=True).distinct())
    if others := sorted(name for name in names if name and name != conf.SEKALI_DEPLOYMENT):
        return f"The deployment {others[0]!r}"
    # An operation may have no deployment. Count such a call as somebody else's if
    # a process of another deployment is recorded in this database.
    strangers = Node.objects.exclude(deployment=conf.SEKALI_DEPLOYMENT)
    return "Some process" if None in names and strangers.exists() else ""


def _neutralize(author: audit.Author, reason: str) -> dict[str, int]:
    unfinished = list(ReplayRun.objects.filter(state__in=OPEN).values_list("pk", flat=True))
    for run in unfinished:
        runs.cancel(run, author, reason)
    counts = {
        "Calls and operations cancelled": neutralizing.cancel_all(),
        "Dead letters discarded": neutralizing.discard_letters(by=author.user, reason=reason),
        "Runs cancelled": len(unfinished),
        "Schedules paused": neutralizing.pause_schedules(spared=list(CHORES)),
    }
    subject = f"deployment:{conf.SEKALI_DEPLOYMENT}"[:200]
    audit.record(author, "deployment.neutralize", subject, reason=reason, after=counts)
    return counts
