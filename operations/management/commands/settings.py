"""``manage.py settings``: show the current value of each setting."""

import argparse
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from locks.management.base import ReportCommand
from operations.observability.redaction import HIDDEN, redact_value
from sekali import env
from sekali.conf import conf


class Command(ReportCommand):
    help = "Show each setting with its current value, without secrets. * marks one that is set."
    # Skip the system checks, because this command is needed most when one fails.
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--list", action="store_true", help="print the reference as Markdown tables"
        )

    def handle(self, *_: Any, **options: Any) -> None:
        lines = _tables() if options["list"] else _values()
        self.stdout.write("\n".join(lines))


def _values() -> Iterator[str]:
    for variable in conf.variables():
        value = variable.value
        mark = "*" if variable.is_given else " "
        yield f"{mark} {variable.name} = {_shown(variable, value)}"


def _shown(variable: env.Variable, value: Any) -> Any:
    if variable.type in (env.SECRET, env.ADDRESSES):
        return HIDDEN if value else "(not set)"
    return redact_value(value)


def _tables() -> Iterator[str]:
    topics: dict[str, list[env.Variable]] = defaultdict(list)
    for variable in conf.variables():
        topics[variable.topic].append(variable)
    for topic, variables in topics.items():
        yield f"\n## {topic}\n"
        yield "| setting | type, default | meaning |"
        yield "| --- | --- | --- |"
        for variable in variables:
            cells = (
                f"`{variable.name}`",
                f"{variable.type}; {_default(variable.default)}",
                variable.help,
            )
            yield f"| {' | '.join(cells)} |"


def _default(value: Any) -> str:
    match value:
        case None:
            return "derived"
        case "" | []:
            return "none"
        case bool():
            return "1" if value else "0"
        case list() | tuple():
            return f"`{','.join(f'{item}' for item in value)}`"
    return f"`{value}`"
