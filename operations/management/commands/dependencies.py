"""``manage.py dependencies``: show the health of the external services that handlers call.

For each declared ``Dependency``, the command prints the circuit breaker's state, the retry budget
and the running calls.
"""

import argparse
import json
import sys
from dataclasses import asdict
from typing import Any

from locks.management.base import ReportCommand
from operations import dependencies
from operations.dependencies import DependencyStatus, SharedStateUnavailable

_UNSHARED = (
    "The lease server does not respond: {}. It holds the shared state of the circuit "
    "breakers. Until it responds, each process uses a breaker of its own."
)


class Command(ReportCommand):
    help = "Show each dependency: its circuit breaker, retry budget and running calls."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--json", action="store_true", help="Write JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        unshared = ""
        found: list[DependencyStatus] = []
        try:
            found = dependencies.list_statuses()
        except SharedStateUnavailable as error:
            unshared = _UNSHARED.format(error.__cause__ or "it failed a moment ago")
        if options["json"]:
            report = {"shared": not unshared, "dependencies": [asdict(state) for state in found]}
            self.stdout.write(json.dumps(report))
        else:
            for state in found:
                self.stdout.write(_line(state))
        if unshared:
            self.stderr.write(unshared)
            sys.exit(1)


def _line(state: DependencyStatus) -> str:
    words = [state.state]
    if state.state == "open":
        words.append(f"next trial call in {state.opens_in:.1f} s")
    if state.recovery_rate is not None:
        words.append(f"at most {state.recovery_rate:g} attempts/s")
    words.append(f"{state.calls_per_second:.1f} calls/s")
    if state.failure_ratio is not None:
        words.append(f"{state.failure_ratio:.0%} failed")
    words.append(f"{state.budget_left:.0f} retries left")
    words.append(f"{state.calls_under_way} calls running")
    words += [
        f"{share.calls} of {share.places} slots in {share.worker}"
        for share in state.workers
        if share.places
    ]
    return f"{state.name}\t{', '.join(words)}"
