"""``manage.py settings``: show the current value of each setting."""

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

    def handle(self, *_: Any, **__: Any) -> None:
        self.stdout.write("\n".join(_values()))


def _values() -> Iterator[str]:
    for variable in conf.variables():
        value = variable.value
        mark = "*" if variable.is_given else " "
        yield f"{mark} {variable.name} = {_shown(variable, value)}"


def _shown(variable: env.Variable, value: Any) -> Any:
    if variable.type in (env.SECRET, env.ADDRESSES):
        return HIDDEN if value else "(not set)"
    return redact_value(value)
