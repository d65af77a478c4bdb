"""The options that select calls in every command, and the lines of every preview."""

import argparse
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from django import forms
from django.core.management.base import BaseCommand, CommandError

from operations.management.single_value import SingleValue
from operations.observability.durations import local
from operations.operators.bulk_actions.filter_fields import CallFields, InvalidFilter
from operations.operators.bulk_actions.run_preview import Preview
from sekali.one_line import one_line

#: The maximum number of tenants that a preview names.
TENANTS = 20
#: The admin's words for some fields of a filter.
_WORDS = {"kind": "task", "group": "cause", "dependency": "service", "scope": "tenant"}
_ACTIONS: dict[str, dict[str, Any]] = {
    "where": {"action": "append", "metavar": "NAME=VALUE"},
    "confirm_names": {"action": "store_const", "const": "yes"},
}


def word_for(field: str) -> str:
    """Return the name of the option that sets a field of a filter."""
    return _WORDS.get(field, field).replace("_", "-")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, field in CallFields.base_fields.items():
        add_filter(parser, name, field)


def add_filter(parser: argparse.ArgumentParser, name: str, field: forms.Field) -> None:
    word = word_for(name)
    parser.add_argument(
        f"--{word}",
        dest=name,
        help=str(field.help_text).replace("%", "%%"),  # argparse formats a help text
        **_ACTIONS.get(name, {"action": SingleValue, "metavar": word.upper()}),
    )


@contextmanager
def naming_options() -> Iterator[None]:
    """Turn ``InvalidFilter`` into a ``CommandError`` that names the invalid options."""
    try:
        yield
    except InvalidFilter as error:
        texts = (f"--{word_for(name)}: {' '.join(each)}" for name, each in error.errors.items())
        raise CommandError(" ".join(texts)) from error


def limit_of(options: Mapping[str, Any]) -> int | None:
    """Return the validated ``--limit``, or None if it is not given."""
    limit: int | None = options["limit"]
    if limit is not None and limit < 1:
        raise CommandError("--limit must be at least 1.")
    return limit


def tenants(scopes: Mapping[str, int]) -> list[str]:
    """Return a list with one line that counts each tenant's calls, or an empty list."""
    named = [f"{scope or '(none)'} {count:,}" for scope, count in scopes.items()]
    more = f", and {len(named) - TENANTS:,} more" * (len(named) > TENANTS)
    line = f"By tenant: {', '.join(named[:TENANTS])}{more}. To choose one, add --tenant."
    return [one_line(line)] if named else []


def write_remarks(command: BaseCommand, remarks: list[str]) -> None:
    """Write the remarks about a filter to stderr, where they change no list and no JSON."""
    for remark in remarks:
        command.stderr.write(one_line(remark), str)


def notes(found: Preview) -> list[str]:
    """Return lines about what a preview hasn't counted, and what would pause or be skipped."""
    lines = list(found.remarks)
    if found.back_to:
        lines.append(
            f"Arguments were compared back to {local(found.back_to):%Y-%m-%d %H:%M:%S}. The action "
            f"takes older calls too. To count those, add: --until {found.back_to.isoformat()}"
        )
    lines += [f"{count:,} would pause the run: {why}" for why, count in found.held.items()]
    lines += [f"{count:,} would be skipped: {why}" for why, count in found.skipped.items()]
    return [one_line(line) for line in lines]
