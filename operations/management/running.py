"""``manage.py sekali tasks run``: a new call whose arguments an operator has typed."""

import argparse
import json
import uuid
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from operations.definitions import Kind
from operations.formats.task_ids import task_id_of
from operations.management import typed_values
from operations.management.author import author_of
from operations.management.names import whole_name
from operations.operators.tasks import by_hand
from operations.store.controls import kind_names


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("task", help="The name of a task or an operation.")
    parser.add_argument(
        "--set", action="append", metavar="NAME=VALUE", help="An argument of the new call."
    )
    parser.add_argument("--owner", help="The username of an operation's owner.")


def run(command: BaseCommand, options: dict[str, Any]) -> None:
    kinds = {kind.name: kind for kind in by_hand.runnable_kinds()}
    if (kind := kinds.get(kind_names.resolved(whole_name(options["task"])))) is None:
        raise CommandError("Give the whole name of a durable task, or of an operation.")
    form = by_hand.CallForm(kind, _typed_for(kind, options), partial(typed_values.warn, command))
    values, id = form.preview(), None
    if values is not None and not options["reason"]:
        is_on_terminal = command.stdout.isatty() and command.stderr.isatty()
        if options["json"] or not is_on_terminal:  # a terminal would show the same lines twice
            typed_values.write(command, values)
        command.stdout.write(
            json.dumps({"arguments": values}) if options["json"] else typed_values.lines(values)
        )
        # Exit with an error, so that a shell script without --reason doesn't seem to have made its
        # call.
        raise CommandError("No call was made. To make it, add a --reason for the audit log.")
    if values is not None:
        typed_values.write(command, values)
        id = form.start(author_of(options["by"]), options["reason"], uuid.uuid4())
    if id is None:
        labels = {name: f"{form[name].label}: " for name in form.fields} | {"owner": "--owner: "}
        errors = (
            labels.get(name, "") + " ".join(map(str, texts)) for name, texts in form.errors.items()
        )
        raise CommandError(" ".join(errors))
    task_id = task_id_of(id) if kind.task else None
    report = json.dumps({"id": str(id), "task_id": task_id})
    command.stdout.write(report if options["json"] else f"It runs as {task_id or id}.")


def _typed_for(kind: Kind, options: dict[str, Any]) -> dict[str, str]:
    """Convert ``--set`` and ``--owner`` into the data of a ``CallForm``."""
    fields, data = by_hand.CallForm(kind).fields, {}
    for text in options["set"] or ():
        name, equals, value = text.partition("=")
        if not ((name := name.strip()) and equals and value):
            raise CommandError(f"--set {name}: Enter a name and a value, such as customer_id=4711.")
        if (field := by_hand.PREFIX + name) not in fields:
            raise CommandError(f"--set: {kind_names.label(kind.name)} has no argument {name!r}.")
        if field in data:
            raise CommandError(f"--set: {name} is given twice.")
        data[field] = value
    if options["owner"] is not None:
        if "owner" not in fields:
            raise CommandError("--owner: Only an operation takes an owner.")
        data["owner"] = options["owner"]
    return data
