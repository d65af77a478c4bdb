"""``manage.py sekali calls move``: gives the waiting calls of one queue another queue."""

import argparse
import json
from collections import Counter
from itertools import batched
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from operations.formats import celery_kinds
from operations.management.author import author_of
from operations.management.names import whole_name
from operations.management.selecting import limit_of
from operations.management.single_value import SingleValue
from operations.store.accepting import deployments
from operations.store.controls import audit, kind_names
from operations.store.waiting import moving
from sekali.one_line import one_line

#: How many calls one transaction moves.
BATCH = 200


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for option, name, help in ("from", "old", "Their queue."), ("to", "new", "One with a worker."):
        parser.add_argument(
            f"--{option}", dest=name, action=SingleValue, required=True, metavar="QUEUE", help=help
        )


def run(command: BaseCommand, options: dict[str, Any]) -> None:
    """Move the calls that match. Without a reason, only count them."""
    old, new, reason = options["old"], options["new"], options["reason"]
    _check_queues(old, new)
    pattern = whole_name(options["pattern"] or "*", is_bulk_action=True)
    calls = [(id, kind) for id, kind in moving.find(old) if celery_kinds.matches(kind, pattern)]
    calls = calls[: limit_of(options)]
    if not reason:
        _write_preview(command, Counter(kind for _, kind in calls), as_json=options["json"])
        return
    if not calls:
        raise CommandError(f"No such call is waiting in the queue {old!r}.")
    # Record the decision first, so that an interrupted command leaves an entry too.
    after = {"queue": new, "pattern": pattern, "calls": len(calls)}
    author = author_of(options["by"])
    audit.record(author, "queue.move", f"queue:{old}"[:200], reason=reason, after=after)
    batches = batched((id for id, _ in calls), BATCH, strict=False)
    count = sum(moving.move(ids, old, new) for ids in batches)
    text = json.dumps({"moved": count}) if options["json"] else f"Moved calls: {count:,}."
    command.stdout.write(text)
    if left := len(calls) - count:
        command.stderr.write(
            f"Calls that had started or were locked: {left:,}. "
            "Repeat the command to move those that still wait.",
            str,
        )


def _check_queues(old: str, new: str) -> None:
    if not old or old == new:
        raise CommandError("--from and --to must name two different queues.")
    deployments.refresh()
    if new not in (read := deployments.queues_with_workers()):
        others = f" Workers read: {', '.join(sorted(read))}." if read else ""
        raise CommandError(f"No worker reads the queue {new!r}. Start one first.{others}")


def _write_preview(command: BaseCommand, kinds: Counter[str], *, as_json: bool) -> None:
    if as_json:
        command.stdout.write(json.dumps({"count": kinds.total()}))
        return
    command.stdout.write(f"Calls to move: {kinds.total():,}.")
    for kind, count in kinds.most_common():
        command.stdout.write(f"  {one_line(kind_names.label(kind))}: {count:,}")
    command.stdout.write("Nothing was changed. To go ahead, add a --reason for the audit log.")
