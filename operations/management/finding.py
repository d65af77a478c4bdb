"""``manage.py sekali calls find VALUE``: the calls with this value in an argument."""

import json
import uuid
from collections.abc import Iterable
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.management.selecting import limit_of, write_remarks
from operations.models import Operation
from operations.observability.durations import local
from operations.observability.stored_text import storable
from operations.operators import listed_calls
from operations.operators.search import argument_search, argument_values
from operations.operators.search.filter_remarks import HOW_VALUES_MATCH
from operations.operators.tasks.describing import (
    HOW_TO_KEEP,
    Call,
    arguments_line,
    erases_arguments,
)
from operations.operators.tasks.finding import find
from operations.store.controls.interrupted_calls import as_field, marks_of
from sekali.one_line import one_line

LIMIT = 100


def write(command: BaseCommand, value: str, options: dict[str, Any]) -> None:
    if not value or storable(value) != value:
        raise CommandError("Give the value to look for, as valid text.")
    among = Operation.objects.all()
    if not options["operations"]:
        among = among.filter(kind__startswith=CELERY_PREFIX)
    found = find(value, limit=limit_of(options) or LIMIT, among=among, before=options["before"])
    rows = Operation.objects.filter(pk__in=found.ids).order_by("-pk")
    calls = [Call(row) for row in listed_calls.each(rows)]
    write_remarks(command, argument_search.warnings(value, found.ids))
    if options.get("json"):
        marks = marks_of(call.operation for call in calls)
        reports = [_report(call) | as_field(marks, call.operation.pk) for call in calls]
        report = {"calls": reports, "before": found.before}
        command.stdout.write(json.dumps(report, default=str))
        return
    for call in calls:
        at = f"{local(call.operation.created_at):%Y-%m-%d %H:%M:%S}"
        line = arguments_line(call.operation)[:500]
        cells = at, _id_of(call), call.operation.state, f"{call.name}({line})"
        command.stdout.write("\t".join(map(one_line, cells)))
    mention_losses(command, found.ids)
    notes = []
    if found.back_to:
        notes.append(
            f"Searched back to {local(found.back_to):%Y-%m-%d %H:%M:%S}. "
            f"For older calls, add: --before {found.before}"
        )
    elif not calls:
        notes += ["No call has this value in an argument that is not hidden.", HOW_VALUES_MATCH]
    if not options["operations"] and not all(kind.task for kind in registry.kinds()):
        notes.append("To search operations too, add: --operations")
    if erases_arguments():
        notes.append(f"Successes are found only if you keep their arguments: {HOW_TO_KEEP}")
    for note in notes:
        command.stderr.write(note, str)


def mention_losses(command: BaseCommand, ids: Iterable[uuid.UUID | str]) -> None:
    """Write a note such as "<id> is done after a lost attempt." for each call that needs one.

    The notes go to stderr, so that the list on stdout keeps its columns.
    """
    marks = marks_of(Operation.objects.filter(pk__in=ids).only("state"))
    for row in listed_calls.each(Operation.objects.filter(pk__in=marks).order_by("seq")):
        command.stderr.write(one_line(f"{_id_of(Call(row))} is done {marks[row.pk]}."), str)


def _id_of(call: Call) -> str:
    return call.task_id if celery_kinds.is_task(call.operation.kind) else str(call.operation.pk)


def named_arguments(row: Operation) -> dict[str, Any] | None:
    """Return a call's arguments by name for JSON output, with hidden values masked."""
    call = Call.of(row)
    return call.named if call else argument_values.named_of(row)


def _report(call: Call) -> dict[str, Any]:
    return {
        "id": call.operation.pk,
        "task": call.name,
        "task_id": _id_of(call),
        "state": call.operation.state,
        "created_at": call.operation.created_at.isoformat(),
        "arguments": named_arguments(call.operation),
    }
