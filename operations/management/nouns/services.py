"""``manage.py sekali services``: the health of the external services that handlers call."""

import argparse
import json
import sys
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError
from django.core.serializers.json import DjangoJSONEncoder
from django.template.defaultfilters import pluralize

from operations import dependencies
from operations.dependencies import DependencyStatus, SharedStateUnavailable
from operations.management.author import add_author_arguments, author_of
from operations.management.single_value import SingleValue
from operations.management.verb_command import VerbCommand
from operations.observability.durations import duration
from operations.operators.controls import breakers
from operations.operators.diagnostics.doctor.finding import Calls
from operations.operators.diagnostics.figures import held_values


class Command(VerbCommand):
    verbs = {
        "list": "Show each service: its circuit breaker, retry budget and running calls.",
        "close": "Close a circuit breaker without a trial.",
        "release": "Release a held value, or end a Retry-After.",
    }

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        if self.verb == "list":
            parser.add_argument("--json", action="store_true", help="Write JSON.")
            return
        parser.add_argument("name", help="The name of the service.")
        if self.verb == "release":
            add = parser.add_mutually_exclusive_group().add_argument
            add("value", nargs="?", default="", help="The value of per, if it has one.")
            hint = "The number in the list, for a hidden value."
            add("--hold", type=int, action=SingleValue, help=hint)
        add_author_arguments(parser, reason_required=True)

    def handle(self, *_: Any, **options: Any) -> None:
        if self.verb == "list":
            self._list(as_json=options["json"])
        else:
            self._act(options)

    def _act(self, options: dict[str, Any]) -> None:
        name, reason = options["name"], options["reason"]
        if not (found := dependencies.registered([name])):
            raise CommandError(f"No service is named {name!r}. See manage.py sekali services list.")
        try:
            author = author_of(options["by"])
            if self.verb == "close":
                self.stdout.write(breakers.close(found[0], author, reason))
            elif (which := options["hold"] or options["value"]) or not found[0]._declared_per:
                self.stdout.write(breakers.release(name, which, author, reason))
            else:
                raise CommandError(f"{name} has per. Give a value, or its number with --hold.")
        except SharedStateUnavailable as error:
            raise CommandError(_unshared(error)) from error
        except ValueError as error:
            raise CommandError(str(error)) from error

    def _list(self, *, as_json: bool) -> None:
        unshared = ""
        found: list[DependencyStatus] = []
        try:
            found = dependencies.list_statuses()
        except SharedStateUnavailable as error:
            unshared = _unshared(error)
        if as_json:
            report = {"shared": not unshared, "dependencies": [asdict(state) for state in found]}
            if limited := held_values.services():
                report["limits"] = [asdict(service) for service in limited]
            self.stdout.write(json.dumps(report, cls=DjangoJSONEncoder))
        else:
            for state in found:
                self.stdout.write(_line(state))
            for service in held_values.services():
                self.stdout.write(f"{service.name}\t{service.summary}")
                for hold in service.holds:
                    self.stdout.write(_line_of_hold(hold))
        if unshared:
            self.stderr.write(unshared)
            sys.exit(1)


def _unshared(error: SharedStateUnavailable) -> str:
    return breakers.why_unshared(f": {error.__cause__ or 'it failed a moment ago'}")


def _line_of_hold(hold: held_values.Hold) -> str:
    words = [
        repr(hold.value) if hold.value else "all calls",
        hold.reason,
        f"{hold.waiting:,} waiting",
    ]
    if hold.wait:
        words.append(f"next request in {duration(hold.wait)}")
    if hold.first_call:
        words.append(f"oldest call {hold.first_call}")
    return f"\thold {hold.id}: {', '.join(words)}"


def _line(state: DependencyStatus) -> str:
    words = [state.state]
    if state.state == "open":
        words.append(f"next trial call in {state.opens_in:.1f} s")
    if state.recovery_rate is not None:
        words.append(f"at most {state.recovery_rate:g} attempts/s")
    words.append(f"{state.calls_per_second:.1f} calls/s")
    if state.failure_ratio is not None:
        words.append(f"{state.failure_ratio:.0%} failed")
    words.append(f"{state.budget_left:.0f} retr{pluralize(round(state.budget_left), 'y,ies')} left")
    words.append(f"{state.calls_under_way} call{pluralize(state.calls_under_way)} running")
    words += [
        f"{share.calls} of {share.places} slot{pluralize(share.places)} in {share.worker}"
        for share in state.workers
        if share.places
    ]
    is_open = breakers.is_open(state)
    if state.changed_ago is not None:
        words.append(f"{'opened' if is_open else 'closed'} {duration(state.changed_ago)} ago")
    if is_open and (kinds := breakers.kinds_of(state.name)):
        commands = (Calls("backlog", kind).command for kind in kinds)
        words.append(f"waiting calls: {'; '.join(commands)}")
    return f"{state.name}\t{', '.join(words)}"
