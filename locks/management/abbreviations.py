"""Refuses abbreviations of the options that Django reads before it loads a command."""

from argparse import ArgumentParser
from collections.abc import Sequence

_HOW_TO_SET = "To set an argument, use 'sekali dead-letters edit' or 'sekali tasks run'."
_READ_EARLY = ("settings", "pythonpath")


def refuse_abbreviations(parser: ArgumentParser, words: Sequence[str]) -> None:
    """Fail if the parser reads a word such as ``--set`` as ``--settings``, which Django ignores.

    argparse doesn't tell how an option was spelled, so this parses the words without the full ones.
    """
    full = ArgumentParser(add_help=False, allow_abbrev=False)
    for name in _READ_EARLY:
        full.add_argument(f"--{name}", nargs="?")
    parsed, unknown = parser.parse_known_args(rest := full.parse_known_args(words)[1])
    for name in _READ_EARLY:
        if getattr(parsed, name, None) is not None:
            hint = f" {_HOW_TO_SET}" * (name == "settings" and _has_set(rest))
            parser.error(f"Django ignores an abbreviation of --{name}, so write it in full.{hint}")
    if _has_set(unknown):
        parser.error(f"unrecognized arguments: --set. {_HOW_TO_SET}")


def _has_set(words: Sequence[str]) -> bool:
    return any(word.partition("=")[0] == "--set" for word in words)
