"""``manage.py sekali requests``: find requests to ``@idempotent`` views, and resolve them."""

import json
from argparse import ArgumentParser
from collections.abc import Iterable
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError

from operations.management.author import add_author_arguments, author_of
from operations.management.finding import mention_losses
from operations.management.selecting import limit_of, write_remarks
from operations.management.verb_command import VerbCommand
from operations.models import Operation
from operations.models.requests import Requests, RequestState
from operations.observability.durations import local
from operations.observability.stored_text import storable
from operations.operators.controls import unknown_outcomes
from operations.operators.controls.unknown_outcomes import CHECK, FREE, NeedsForce, NotSettled
from operations.operators.diagnostics.figures.request_log import NOT_FOUND, Entry, entries
from operations.operators.search import request_search
from operations.store.controls import kind_names
from operations.store.controls.interrupted_calls import as_field, marks_of
from sekali.one_line import one_line

LIMIT = 100
#: By verb: the action in the audit log, and what the command reports.
_DECISIONS = {
    "free": (FREE, "The key is free. The client's next repeat runs the view."),
    "checked": (CHECK, "The request is marked as checked. Its repeats get outcome_unknown."),
}


class Command(VerbCommand):
    verbs = {
        "find": "List the requests with a key, user or path.",
        "unknown": "List the unknown outcomes that nobody has checked.",
        "free": "Free the key of an unknown outcome, so that a duplicate request runs the view.",
        "checked": "Mark an unknown outcome as checked, so that it keeps its key and is not "
        "reported.",
    }

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        if self.verb == "find":
            add(
                "value",
                help="A key, a user's name, mail address or id, or a path that may end in *.",
            )
            add("--limit", type=int, help=f"Maximum number of requests (default {LIMIT}).")
            add("--before", type=UUID, metavar="ID", help="Continue where a search has stopped.")
        elif self.verb in _DECISIONS:
            add("id", type=UUID, metavar="ID", help="As the lists print it.")
            add(
                "--force",
                action="store_true",
                help="Also if it may still be running, or has been checked.",
            )
            add_author_arguments(parser, reason_required=True)
        add("--json", action="store_true", help="Write JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        match self.verb:
            case "find":
                self._find(options["value"].strip(), options)
            case "unknown":
                empty = "No unknown outcome is waiting for a decision."
                self._list(unknown_outcomes.unchecked(), options, empty)
            case _:
                self._decide(options)

    def _find(self, value: str, options: dict[str, Any]) -> None:
        if not value or storable(value) != value:
            raise CommandError("Give the key, user or path to look for, as valid text.")
        limit = limit_of(options) or LIMIT
        try:
            found = request_search.find(value, limit=limit, start=options["before"])
        except Requests.DoesNotExist:
            raise CommandError(f"--before: {unknown_outcomes.NO_SUCH_REQUEST}") from None
        requests = Requests.objects.filter(pk__in=found.ids).order_by("-created_at")
        self._list(requests, options, "No request was found.")
        if not options["json"]:
            hidden = [] if found.ids else request_search.about_hidden_parts(value)
            write_remarks(self, [*hidden, NOT_FOUND])
        if found.rest:
            remark = (
                f"Searched back to {local(found.rest.created_at):%Y-%m-%d %H:%M:%S %Z}. "
                f"For older requests, add: --before {found.rest.public_id}"
            )
            write_remarks(self, [remark])

    def _list(self, requests: Iterable[Requests], options: dict[str, Any], empty: str) -> None:
        listed = entries(requests)
        calls = [call for entry in listed for call in entry.calls]
        if options["json"]:
            marks = marks_of(calls)
            self.stdout.write(json.dumps([_report(entry, marks) for entry in listed]))
            return
        if not listed:
            write_remarks(self, [empty])
        for entry in listed:
            self.stdout.write("\t".join(map(one_line, _cells(entry))))
            for call in entry.calls:
                cells = "", call.task_id or call.pk, call.state, kind_names.label(call.kind)
                self.stdout.write("\t".join(map(one_line, cells)))
            if entry.absent_calls:
                self.stdout.write(f"\tCalls rolled back, merged or pruned: {entry.absent_calls:,}")
        mention_losses(self, [call.pk for call in calls])

    def _decide(self, options: dict[str, Any]) -> None:
        action, done = _DECISIONS[self.verb]
        id, reason = options["id"], options["reason"]
        if not reason.strip() or storable(reason) != reason:
            raise CommandError("Give a --reason for the audit log, as valid text.")
        author = author_of(options["by"])
        try:
            request = unknown_outcomes.decide(id, action, author, reason, force=options["force"])
        except NeedsForce as error:
            raise CommandError(f"{error} If you are sure, add --force.") from error
        except NotSettled as error:
            raise CommandError(str(error)) from error
        if options["json"]:
            self.stdout.write(json.dumps({"id": str(id)}))
            return
        self.stdout.write(done)
        if action == FREE and (calls := entries([request])[0].calls):
            ids = ", ".join(str(call.task_id or call.pk) for call in calls)
            write_remarks(self, [f"Its calls stay, and a repeat may make them again: {ids}"])
            mention_losses(self, [call.pk for call in calls])


def _cells(entry: Entry) -> list[str]:
    request = entry.request
    status = [str(request.status)] if request.status else []
    if request.state == RequestState.NO_STATUS:
        status.append("no status yet")
    elif request.state != RequestState.SUCCEEDED:
        status.append(request.state)
    repeats = "-"
    if last := request.repeated_at:
        repeats = f"sent {request.repeats + 1:,} times, last at {local(last):%Y-%m-%d %H:%M:%S %Z}"
    return [
        f"{local(request.created_at):%Y-%m-%d %H:%M:%S %Z}",
        str(request.public_id),
        request.line,
        " ".join(status),
        entry.sender or "-",
        request.scope or "-",
        request.sent_key or "(form)",
        repeats,
    ]


def _report(entry: Entry, marks: dict[UUID, str]) -> dict[str, Any]:
    request = entry.request
    times = ("created_at", "ended_at", "repeated_at", "checked_at", "expires_at")
    return {
        "id": str(request.public_id),
        "key": request.key,
        "is_form": request.is_form,
        "user": entry.username or None,
        "user_id": request.owner or None,
        "caller": request.caller or None,
        "scope": request.scope or None,
        "method": request.method or None,
        "path": request.path or None,
        "status": request.status,
        "state": request.state,
        "repeats": request.repeats,
        **{name: (at := getattr(request, name)) and at.isoformat() for name in times},
        "calls": [_call_report(call) | as_field(marks, call.pk) for call in entry.calls],
        "absent_calls": entry.absent_calls,
    }


def _call_report(call: Operation) -> dict[str, Any]:
    return {
        "id": str(call.pk),
        "task": kind_names.label(call.kind),
        "task_id": call.task_id,
        "state": call.state,
    }
