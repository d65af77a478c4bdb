"""``manage.py sekali calls hand-back``: sends stored calls as plain Celery messages."""

import json
import uuid
from collections import Counter
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import transaction

from operations.celery.calls import publishing, refusals
from operations.celery.dispatcher import stored_calls
from operations.celery.tasks import declaration, durability
from operations.definitions import registry
from operations.formats import celery_kinds
from operations.management.author import author_of
from operations.management.selecting import limit_of
from operations.store.controls import audit
from operations.store.database import Row
from operations.store.waiting import handing_back
from sekali import middleware


def run(command: BaseCommand, options: dict[str, Any]) -> None:
    """Hand delayed calls back to Celery. Without a reason, only count them."""
    if not options["pattern"]:
        raise CommandError("Name the calls by a pattern. '*' stands for all.")
    pattern = options["pattern"]
    kinds = [kind.name for kind in registry.kinds() if celery_kinds.matches(kind.name, pattern)]
    if not kinds:
        raise CommandError(f"No task has a name like {pattern!r}.")
    calls = handing_back.find(kinds, list(middleware.installed()))
    left = Counter(why for call in calls if (why := _why_not(call)))
    ids = [call["id"] for call in calls if not _why_not(call)][: limit_of(options)]
    reason = options["reason"]
    count = _send_all(ids, author_of(options["by"]), reason) if reason else len(ids)

    if options["json"]:
        command.stdout.write(
            json.dumps({"handed_back" if reason else "count": count, "left": left})
        )
        return
    command.stdout.write(f"Calls {'handed' if reason else 'to hand'} back: {count:,}.")
    for why, number in left.items():
        command.stdout.write(f"Left, because {why}: {number:,}.")
    if not reason:
        command.stdout.write("Nothing was changed. To go ahead, add a --reason for the audit log.")


def _why_not(call: Row) -> str:
    task = declaration.tasks[call["kind"]]
    if durability.is_durable(task):
        return "their task is still durable. First deploy make_durable(app, only=[])"
    if call["has_steps"]:
        return "they have begun their steps, or a job waits for them"
    if call["has_context"]:
        return "they would lose their context from SEKALI_MIDDLEWARE"
    return ""


def _send_all(ids: list[uuid.UUID], author: audit.Author, reason: str) -> int:
    """Hand back these calls, and return their number.

    Each call has its own transaction, so that an interruption can duplicate only one call.
    """
    count = 0
    with stored_calls.Producers(stored_calls.confirming) as producers:
        for id in ids:
            try:
                with transaction.atomic():
                    if call := handing_back.take(id):
                        audit.record(
                            author, "operation.hand_back", f"operation:{id}", reason=reason
                        )
                        _send(call, producers)
            except Exception as error:  # each of Kombu's transports raises its own errors
                raise CommandError(
                    f"Calls handed back: {count:,}. Then {id} failed, and is still stored: "
                    f"{refusals.reason(error)}"
                ) from error
            count += call is not None
    return count


def _send(call: Row, producers: stored_calls.Producers) -> None:
    """Publish the call's message without the header that names its row, so any worker runs it."""
    task = declaration.tasks[call["kind"]]
    message = stored_calls.next_message(task, call)
    app = stored_calls.app_of(task, message.app, call["deployment"])
    if (producer := producers.of(app)) is None:
        raise ConnectionError("The broker does not respond.")
    publishing.send_for_later(app, producer, message, call["not_before"])
