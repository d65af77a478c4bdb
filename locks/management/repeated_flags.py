"""Warns of a repeated flag, of which argparse silently keeps only the last value."""

import re
from argparse import Namespace
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from locks.management.abbreviations import refuse_abbreviations


class FlagCheckingCommand(BaseCommand):
    """A command that refuses the abbreviations that Django ignores, and warns of repeated flags.

    Those get only a warning, because a shell script may override a value on purpose.
    """

    _overridden: Sequence[str] = ()

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> CommandParser:
        parser = super().create_parser(prog_name, subcommand, **options)
        parse = parser.parse_args

        def parse_and_check(args: Any = None, namespace: Any = None) -> Any:
            refuse_abbreviations(parser, args or ())
            parsed = parse(args, namespace)
            self._overridden = _overridden_flags(args or (), parsed)
            return parsed

        parser.parse_args = parse_and_check  # type: ignore[method-assign]
        return parser

    def execute(self, *args: Any, **options: Any) -> Any:
        stderr = options.get("stderr") or self.stderr
        for flag in self._overridden:
            stderr.write(f"Warning: {flag} is given more than once. Only the last value counts.\n")
        return super().execute(*args, **options)


def _overridden_flags(words: Sequence[str], parsed: Namespace) -> list[str]:
    """Return the flags that have several values, unless a list has collected those."""
    given = defaultdict(set)
    for word, following in pairwise([*words, "--"]):
        flag, equals, value = word.partition("=")
        if re.fullmatch("--?[A-Za-z][-a-z]*", flag) and (equals or not following.startswith("--")):
            given[flag].add(value if equals else following)
    lists = [each for each in vars(parsed).values() if isinstance(each, list)]
    kept = {str(value) for each in lists for value in each}
    return [flag for flag, values in given.items() if len(values) > 1 and values - kept]
