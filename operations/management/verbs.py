"""Translates ``manage.py sekali NOUN VERB`` to the command that does the work.

Each verb gets a parser with only its own arguments, which are taken from that command's parser.
So a verb has its own help, and no option can turn a verb that reads into one that acts.
"""

import argparse
from collections.abc import Callable, Collection
from copy import copy
from functools import partial
from typing import Any

from django.core.management.base import CommandParser

from operations.management import task_actions
from operations.management.commands import operation
from operations.management.spellings import NOUNS, WORDS, load


def command_for(noun: str, verb: str) -> Any:
    """Return the command that implements a verb, with the verb's parser in place of its own."""
    command = load(NOUNS[noun][verb].split()[0])
    command.create_parser = partial(_create_parser, command, command.create_parser, noun, verb)
    return command


def _create_parser(
    command: Any, create: Callable[..., CommandParser], noun: str, verb: str, program: str, _: str
) -> CommandParser:
    name, _, action = NOUNS[noun][verb].partition(" ")
    whole = create(program or "manage.py", f"sekali {noun} {verb}")
    narrow = {"operation": _for_one_call, "sekali_tasks": _for_task_action}.get(
        name, _for_subcommand
    )
    parents = narrow(whole, action)
    for parent in parents:
        _leave_out(parent, ["help"])
        _rename_flags(parent)
    parser = CommandParser(
        prog=whole.prog,
        usage=_usage([each for parent in parents for each in parent._actions]),
        description=whole.description,
        parents=parents,
        formatter_class=whole.formatter_class,
        called_from_command_line=whole.called_from_command_line,
    )
    parser.set_defaults(sekali_verb=verb)
    command.check_flags_of(parser)
    return parser


def _for_one_call(parser: CommandParser, flag: str) -> list[CommandParser]:
    """Narrow the parser of ``operation``, whose actions are flags."""
    action = flag.removeprefix("--").replace("-", "_")
    _leave_out(parser, operation.ACTIONS)
    parser.description = operation.ACTIONS.get(action, "Show a call's state, history and logs.")
    if action == "signal":
        name = parser.add_argument("signal", metavar="NAME", help="The signal's name.")
        parser._actions.sort(key=lambda each: each is not name)
    elif action:
        _leave_out(parser, ["value"])
        parser.set_defaults(**{action: True})
    else:
        _leave_out(parser, ["value", "reason", "by"])
    return [parser]


def _for_task_action(parser: CommandParser, action: str) -> list[CommandParser]:
    """Narrow the parser of ``sekali_tasks``, whose actions share their options."""
    unused = [name for name, actions in task_actions.USED_BY.items() if action not in actions]
    _leave_out(parser, ["action", "pattern", *unused])
    parser.description = task_actions.WITHOUT_ACTION
    if text := task_actions.ACTIONS.get(action):
        parser.description = text.purpose
        parser.add_argument("pattern", nargs="?", metavar=text.argument, help=text.meaning)
        parser.set_defaults(action=action)
    return [parser]


def _for_subcommand(parser: CommandParser, action: str) -> list[CommandParser]:
    """Return the action's subparser too, so that Django's options may follow the verb."""
    subparsers: Any = next(each for each in parser._actions if each.dest == "action")
    _leave_out(parser, ["action"])
    if not action:
        return [parser]
    _leave_out(parser, ["json"])  # a subparser that writes JSON has its own option
    parser.set_defaults(action=action)
    parser.description = {each.dest: each.help for each in subparsers._choices_actions}[action]
    return [subparsers.choices[action], parser]


def _leave_out(parser: CommandParser, names: Collection[str]) -> None:
    """Remove arguments from a parent parser, but keep their defaults for the command."""
    for each in [each for each in parser._actions if each.dest in names]:
        parser._actions.remove(each)
        if each.default != argparse.SUPPRESS:
            parser.set_defaults(**{each.dest: each.default})


def _rename_flags(parser: CommandParser) -> None:
    """Give flags the admin's words. The former flags still work, but the help omits them."""
    taken = {flag for each in parser._actions for flag in each.option_strings}
    for each in list(parser._actions):
        if each.option_strings and (word := WORDS.get(each.dest)) and f"--{word}" not in taken:
            parser._actions.append(former := copy(each))
            former.help = argparse.SUPPRESS
            each.option_strings, each.metavar = [f"--{word}"], word.upper()


def _usage(arguments: list[argparse.Action]) -> str:
    """Return a usage line with only the positional arguments and the required options."""
    forms: dict[object, str] = {"?": "[{}]", "*": "[{} ...]"}
    words = ["%(prog)s"]
    for each in arguments:
        if (each.required or not each.option_strings) and each.help != argparse.SUPPRESS:
            value = forms.get(each.nargs, "{}").format(each.metavar or each.dest.upper())
            words += [*each.option_strings[:1], value]
    return " ".join([*words, "[options]"])
