"""Prints how commands have read the values of ``--set``, on stderr since programs read stdout."""

from collections.abc import Mapping

from django.core.management.base import BaseCommand

from sekali.one_line import one_line


def lines(values: Mapping[str, str]) -> str:
    """Return a line ``name = text`` for each argument. The text has its value and type."""
    return "".join(one_line(f"{name} = {text}") + "\n" for name, text in values.items())


def write(command: BaseCommand, values: Mapping[str, str]) -> None:
    command.stderr.write(lines(values), style_func=str, ending="")


def warn(command: BaseCommand, name: str, warning: str) -> None:
    command.stderr.write(one_line(f"Warning: --set {name}: {warning}"), command.style.WARNING)
