"""``manage.py sekali_tasks find VALUE``: the calls with this value in an argument."""

import json
import uuid
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from operations.celery.calls.finding import find
from operations.celery.tasks.describing import HOW_TO_KEEP, Call, erases_arguments
from operations.management.selecting import limit_of
from operations.models import Operation
from operations.observability.durations import local
from operations.observability.stored_text import storable
from sekali.one_line import one_line

LIMIT = 100


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--limit", type=int, help=f"Maximum number of calls. A list has {LIMIT} by default."
    )
    parser.add_argument(
        "--before", type=uuid.UUID, metavar="ID", help="Continue where a search has stopped."
    )


def write(command: BaseCommand, value: str, options: dict[str, Any]) -> None:
    if not value or storable(value) != value:
        raise CommandError("Give the value to look for, as valid text.")
    found = find(value, limit=limit_of(options) or LIMIT, before=options["before"])
    calls = [Call(row) for row in Operation.objects.filter(pk__in=found.ids).order_by("-pk")]
    if options.get("json"):
        report = {"calls": [_report(call) for call in calls], "before": found.before}
        command.stdout.write(json.dumps(report, default=str))
        return
    for call in calls:
        at = f"{local(call.operation.created_at):%Y-%m-%d %H:%M:%S}"
        cells = at, call.task_id, call.operation.state, f"{call.name}({call.line[:500]})"
        command.stdout.write("\t".join(map(one_line, cells)))
    notes = []
    if found.back_to:
        notes.append(
            f"Searched back to {local(found.back_to):%Y-%m-%d %H:%M:%S}. "
            f"For older calls, add: --before {found.before}"
        )
    elif not calls:
        notes.append("No call has this value in an argument that is not hidden.")
    if erases_arguments():
        notes.append(f"Successes are found only if you keep their arguments: {HOW_TO_KEEP}")
    for note in notes:
        command.stderr.write(note, str)


def _report(call: Call) -> dict[str, Any]:
    return {
        "id": call.operation.pk,
        "task": call.name,
        "task_id": call.task_id,
        "state": call.operation.state,
        "created_at": call.operation.created_at.isoformat(),
        "arguments": call.named,
    }
