"""``manage.py operation ID|KEY [--json]``."""

import json
import textwrap
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from locks.management.base import ReportCommand
from operations.history import Event, find, history, links, stored_logs
from operations.observability.visible_text import visible


class Command(ReportCommand):
    help = "Show everything that happened to an operation."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("operation", help="its id, or its idempotency key")
        parser.add_argument("--json", action="store_true", help="Write JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        found = find(options["operation"])
        if not found:
            raise CommandError("There is no operation with this id or idempotency key.")
        lives = {operation: history(operation) for operation in found}
        if options["json"]:
            report = [
                {
                    "id": str(operation.pk),
                    "kind": operation.kind,
                    "state": operation.state,
                    "links": links(operation),
                    "history": [_as_json(event) for event in events],
                    "logs": [
                        {"attempt": log.attempt, "started_at": log.started_at, "text": log.text}
                        for log in stored_logs(operation)
                    ],
                }
                for operation, events in lives.items()
            ]
            self.stdout.write(json.dumps(report, default=str))
            return
        for operation, events in lives.items():
            self.stdout.write(f"{operation.kind} {operation.pk}")
            for name, address in links(operation).items():
                self.stdout.write(f"{name}: {address}")
            for event in events:
                self.stdout.write(visible(_line(event)))
                if event.traceback:
                    self.stdout.write(textwrap.indent(visible(event.traceback), " " * 4))
            for log in stored_logs(operation):
                self.stdout.write(f"\n{log}:\n{log.text}")


def _as_json(event: Event) -> dict[str, Any]:
    shown = {"at": event.at, "what": event.what, "details": event.details}
    return {**shown, "traceback": event.traceback} if event.traceback else shown


def _line(event: Event) -> str:
    when = f"{event.at:%Y-%m-%d %H:%M:%S}.{event.at.microsecond // 1000:03d}" if event.at else ""
    return f"{when:<24} {event.what}: {event.text}" if event.text else f"{when:<24} {event.what}"
