"""``manage.py sekali calls``: the verbs that show one call or act on it.

The call is found by its id, task id, idempotency key or request id.
"""

import json
from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError
from django.utils import timezone
from rest_framework.exceptions import ParseError

from operations.celery.canvas import status_text
from operations.definitions.pasted_lists import split_plainly
from operations.formats.choices import State
from operations.http import json_parser
from operations.management import summaries
from operations.management.author import add_author_arguments, author_of
from operations.management.lock_waits import naming_the_blocker
from operations.management.selecting import write_remarks
from operations.management.verb_command import VerbCommand
from operations.models import Operation, Requests
from operations.observability.durations import local
from operations.operators.bulk_actions import interventions, repeated_steps
from operations.operators.bulk_actions.run_again import run_again
from operations.operators.diagnostics.figures import blockers
from operations.operators.diagnostics.figures.history import (
    Event,
    attempts_begun,
    find_exactly,
    history,
    killed_runs,
    links,
    local_log,
    stored_logs,
)
from operations.operators.diagnostics.figures.known_requests import known_requests, outcome_of
from operations.operators.diagnostics.figures.request_log import STILL_RUNNING, Entry, entries
from operations.operators.search import request_search
from operations.operators.tasks import terminating
from operations.operators.tasks.describing import Call
from operations.operators.tasks.finding import in_canvas_with
from operations.store.controls.interrupted_calls import as_field, marks_of
from sekali.one_line import one_line, quoted

_ONE_CALL = (
    "This command takes the id of one call. "
    "To cancel several, use: manage.py sekali calls bulk-cancel --id FIRST --id SECOND"
)


class Command(VerbCommand):
    verbs = {
        "show": "Show a call's state, history and logs.",
        "cancel": "Cancel a call, or ask it to stop at its next step.",
        "terminate": "Cancel a call, and have its worker stop the running attempt at once.",
        "run-now": "Make a scheduled, retrying or sleeping call due now.",
        "run-again": "Run a refused, cancelled or expired call again, as a new one.",
        "signal": "Send the signal that a call waits for.",
    }

    def add_arguments(self, parser: ArgumentParser) -> None:
        if self.verb == "signal":
            parser.add_argument("signal", metavar="NAME", help="The signal's name.")
        parser.add_argument(
            "operation", metavar="ID", help="A call's id, task id, idempotency key or X-Request-ID."
        )
        parser.add_argument("more", nargs="*", type=_refuse_more, default=SUPPRESS, help=SUPPRESS)
        parser.add_argument("--json", action="store_true", help="Write JSON.")
        if self.verb == "signal":
            parser.add_argument(
                "--value", metavar="JSON", help="The signal's value. Default: null."
            )
        if self.verb == "run-again":
            parser.add_argument(
                "--force", action="store_true", help="Also if it was revoked or has finished steps."
            )
        if self.verb != "show":
            add_author_arguments(parser, reason_required=False)

    def handle(self, *_: Any, **options: Any) -> None:
        text, acts = options["operation"], self.verb != "show"
        named = find_exactly(text)
        in_canvas = [] if named else in_canvas_with(text)
        found = named or in_canvas or _with_request_id(text)
        if not found:
            missing = "There is no call with this id or idempotency key."
            is_list = len(split_plainly(text)) > 1
            remarks = known_requests(text) or [_ONE_CALL if is_list else STILL_RUNNING]
            raise CommandError(one_line(" ".join([missing, *remarks])))
        if acts:
            if in_canvas:
                raise CommandError(
                    f"That id is not of a stored call, but of a part of the canvas of {found[0].pk}"
                    ". Name one call, or act on the whole canvas in the admin."
                )
            with naming_the_blocker(found[0].pk):
                self._act(found, options)
        else:
            self._list(found, text, options)

    def _list(self, found: list[Operation], text: str, options: dict[str, Any]) -> None:
        """Show each call with its request, and name the other requests that have this key."""
        requests = _requests_of(found, text)
        others = known_requests(text, without={entry.request.pk for entry in requests.values()})
        if options["json"]:
            reports = [_report(operation, requests.get(operation.pk)) for operation in found]
            self.stdout.write(json.dumps(reports, default=str))
            write_remarks(self, others)
            return
        for sentence in others:
            self.stdout.write(one_line(sentence))
        for operation in found:
            self._show(operation, requests.get(operation.pk))

    def _act(self, found: list[Operation], options: dict[str, Any]) -> None:
        (operation, *others), action = found, self.verb.replace("-", "_")
        if others:
            ids = ", ".join(str(each.pk) for each in found)
            raise CommandError(
                f"Several calls have this key or request id. Name one by its id: {ids}"
            )
        id, author, reason = operation.pk, author_of(options["by"]), options["reason"]
        if not reason.strip():
            raise CommandError("Give a --reason for the audit log.")
        try:
            if action == "signal":
                value = _value(options["value"])
                interventions.send_signal(operation, options["signal"], value, author, reason)
            elif action == "run_again":
                id = run_again(id, author, reason, force=options["force"])
                write_remarks(self, repeated_steps.warnings([operation.pk]))
            elif action == "terminate":
                terminating.terminate(operation, author, reason, _fail_unless_stopped)
            elif not interventions.apply(action, [id], author, reason):
                raise CommandError(f"That does not apply to this {operation.state} call.")
        except (interventions.NotPossible, ValueError) as error:
            raise CommandError(str(error)) from error
        done = {
            "signal": f"The signal was sent to {id}.",
            "run_again": f"It runs again as {id}.",
            "run_now": f"{id} is due now.",
            "cancel": _after_cancel(operation),
            "terminate": f"{id} is terminated.",
        }
        report = {"id": str(id)}
        if call := Call.of(Operation.objects.filter(pk=id).first()):
            report["task_id"] = call.task_id
        self.stdout.write(json.dumps(report) if options["json"] else done[action])

    def _show(self, operation: Operation, request: Entry | None) -> None:
        for line in summaries.of_call(operation, request.request.sent_key if request else ""):
            self.stdout.write(line)
        if operation.state in (State.PENDING, State.RUNNING):
            for sentence in blockers.locked_tables().values():
                self.stdout.write(one_line(sentence))
        if mark := marks_of([operation]).get(operation.pk):
            self.stdout.write(f"It is done {mark}.")
        if request:
            self.stdout.write(one_line(_request_line(request)))
        if Call.of(operation):
            for line in status_text.tree(operation):
                self.stdout.write(one_line(line))
        for name, address in links(operation).items():
            self.stdout.write(f"{name}: {address}")
        self._show_history(operation)
        self._show_logs(operation)

    def _show_history(self, operation: Operation) -> None:
        self.stdout.write(f"Time zone: {timezone.get_current_timezone_name()}")
        for event in history(operation):
            if Call.of(operation):
                event.details.pop("payload", None)
            if event.at is None and "attempts" in event.details:
                event.details["attempts"] = attempts_begun(operation)
            self.stdout.write(one_line(_line(event)))
            if event.traceback:
                self.stdout.write(quoted(event.traceback))

    def _show_logs(self, operation: Operation) -> None:
        killed = killed_runs(operation)
        for log in stored_logs(operation):
            self.stdout.write(f"\n{log}:\n{quoted(local_log(log))}")
            if log.started_at in killed:
                self.stdout.write("This attempt was interrupted, so its last lines may be missing.")


def _refuse_more(text: str) -> None:
    raise ArgumentTypeError(f"{text!r} is one too many. {_ONE_CALL}")


def _with_request_id(text: str) -> list[Operation]:
    return list(Operation.objects.filter(request_id=text).order_by("seq")) if text else []


def _requests_of(calls: list[Operation], key: str) -> dict[UUID, Entry]:
    """Return the request that has made each call, by the call's id."""
    rows = list(Requests.objects.filter(key=key, calls__overlap=[call.pk for call in calls]))
    if not rows:
        rows = list(filter(None, [request_search.request_of(calls[0], Requests.objects.all())]))
    return {call.pk: entry for entry in entries(rows) for call in entry.calls}


def _request_line(entry: Entry) -> str:
    row = entry.request
    sender = f" from {entry.sender}" if entry.sender else ""
    return f"Request: {row.line}{sender}, id {row.public_id}. It {outcome_of(row)}"


def _request_report(entry: Entry) -> dict[str, Any]:
    """Return a request's id, status and state. ``sekali requests find ID`` prints the rest."""
    row = entry.request
    return {"id": str(row.public_id), "status": row.status, "state": row.state}


def _fail_unless_stopped(has_stopped: bool, text: str) -> None:
    if not has_stopped:
        raise CommandError(text)


def _after_cancel(operation: Operation) -> str:
    if Call.of(operation) and operation.state == State.RUNNING:
        why = terminating.obstacle(operation)
        advice = f"It cannot be terminated. {why}" if why else "sekali calls terminate stops it."
        return (
            f"{operation.pk} keeps running, but will not be retried. If it has steps or calls "
            f"check_cancelled(), it stops there. {advice}"
        )
    return f"{operation.pk} is cancelled, or will stop at its next step."


def _value(text: str | None) -> Any:
    """Parse ``--value`` as JSON.

    Invalid JSON is rejected instead of being sent as a string, since ``"False"`` would be true.
    """
    try:
        value = json.loads("null" if text is None else text)
        json_parser.load(json.dumps({"value": value}).encode())
    except ParseError as error:
        raise CommandError(f"--value: {error.detail}") from error
    except (ValueError, RecursionError) as error:
        raise CommandError("""--value takes JSON, such as true, 7 or '"text"'.""") from error
    return value


def _report(operation: Operation, request: Entry | None) -> dict[str, Any]:
    call = Call.of(operation)
    return {
        "id": str(operation.pk),
        "kind": operation.kind,
        "state": operation.state,
        **as_field(marks_of([operation]), operation.pk),
        **({"task_id": call.task_id, "arguments": call.named} if call else {}),
        **({"request": _request_report(request)} if request else {}),
        "links": links(operation),
        "history": [_as_json(event) for event in history(operation)],
        "logs": [
            {"attempt": log.attempt, "started_at": log.started_at, "text": log.text}
            for log in stored_logs(operation)
        ],
    }


def _as_json(event: Event) -> dict[str, Any]:
    shown = {"at": event.at, "what": event.what, "details": event.details}
    return {**shown, "traceback": event.traceback} if event.traceback else shown


def _line(event: Event) -> str:
    when = f"{local(event.at):%Y-%m-%d %H:%M:%S.%f}"[:-3] if event.at else ""
    return f"{when:<24} {event.text}"
