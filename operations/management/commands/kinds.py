"""``manage.py kinds list|pause|resume|limit|accept|refuse``."""

import argparse
import json
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError
from rest_framework import serializers
from rest_framework.exceptions import ValidationError

from locks.management.base import ReportCommand
from operations.controls import kind_controls, kind_names, kind_status
from operations.kinds import registry
from operations.kinds.fields import IntegerField, NumberField
from operations.management.author import add_author_arguments, author_of
from operations.management.names import check_name
from operations.observability.durations import duration

_CHANGES: dict[str, dict[str, Any]] = {
    "pause": {"paused": True},
    "resume": {"paused": False},
    "accept": {"accepting": True},
    "refuse": {"accepting": False},
}
_HELP = {
    "pause": "Stop starting operations. Running ones finish; new operations wait.",
    "resume": "Resume a paused kind.",
    "accept": "Accept new operations again.",
    "refuse": "Refuse new operations. Repeated requests still get their response.",
}


class Command(ReportCommand):
    help = "Show the kinds of operation, and pause, limit or refuse them at once."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        listing = actions.add_parser("list", help="Show every kind, its controls and its backlog.")
        listing.add_argument("--json", action="store_true", help="Write JSON.")
        for action in _CHANGES:
            self._add_change(actions, action, _HELP[action])
        limit = self._add_change(actions, "limit", "Set limits; 'none' removes one.")
        limit.add_argument(
            "--rate",
            type=_or_none(NumberField()),
            default=...,
            help="Start at most this many attempts per second.",
        )
        limit.add_argument(
            "--max-running",
            type=_or_none(IntegerField()),
            default=...,
            help="Run at most this many operations at once.",
        )

    def _add_change(self, actions: Any, name: str, text: str) -> argparse.ArgumentParser:
        parser: argparse.ArgumentParser = actions.add_parser(name, help=text)
        parser.add_argument("kinds", nargs="*", metavar="kind")
        parser.add_argument("--all", action="store_true", help="All kinds that are not critical.")
        add_author_arguments(parser, reason_required=True)
        parser.add_argument("--json", action="store_true", help="Write JSON.")
        return parser

    def handle(self, *_: Any, **options: Any) -> None:
        action = options["action"]
        names: list[str] = []
        if action != "list":
            names = self._names(options)
            self._change(names, _values(options), options)
        self._show(names, as_json=options["json"])

    def _names(self, options: dict[str, Any]) -> list[str]:
        if bool(options["kinds"]) == options["all"]:
            raise CommandError("Name one or more kinds, or use --all.")
        return [kind_names.resolved(name) for name in options["kinds"]] or [
            kind.name for kind in registry.kinds() if not kind.critical and not kind.compensates
        ]

    def _change(self, names: list[str], values: dict[str, Any], options: dict[str, Any]) -> None:
        author = author_of(options["by"])
        for name in names:
            check_name("kind", name, (kind.name for kind in registry.kinds()), "kinds list")
        try:
            for name in names:
                kind_controls.change(name, author, options["reason"], **values)
        except ValueError as error:
            raise CommandError(str(error)) from error

    def _show(self, names: list[str], *, as_json: bool) -> None:
        found = [kind for kind in kind_status.list_kinds() if not names or kind.kind in names]
        if as_json:
            self.stdout.write(json.dumps([asdict(kind) for kind in found]))
            return
        for kind in found if names else filter(kind_names.is_listed, found):
            words = ["accepting" if kind.accepting else "refused"]
            words += ["paused"] if kind.paused else []
            words += ["shedding"] if kind.shedding else []
            words += [f"at most {kind.rate:g}/s"] if kind.rate is not None else []
            words += [f"at most {kind.max_running} at once"] if kind.max_running else []
            words += ["critical"] if kind.critical else []
            held = f" ({kind.why_held})" if kind.held else ""
            self.stdout.write(
                f"{kind.kind}\t{kind.pending} pending{held}, {kind.running} running, "
                f"oldest {duration(kind.oldest)}\t{', '.join(words)}"
            )


def _values(options: dict[str, Any]) -> dict[str, Any]:
    if options["action"] != "limit":
        return _CHANGES[options["action"]]
    values = {name: options[name] for name in ("rate", "max_running") if options[name] is not ...}
    if not values:
        raise CommandError("Use --rate, --max-running, or both.")
    return values


def _or_none(field: serializers.Field[Any, Any, Any, Any]) -> Any:
    def parse(text: str) -> Any:
        if text == "none":
            return None
        try:
            return field.run_validation(text)
        except ValidationError:
            raise argparse.ArgumentTypeError(
                f"{text!r} is neither a plain number nor 'none'."
            ) from None

    return parse
