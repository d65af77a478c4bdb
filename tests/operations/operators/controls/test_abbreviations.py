"""No command takes an abbreviation of ``--settings`` or ``--pythonpath``, which Django ignores."""

import pytest
from django.core.management import CommandError, execute_from_command_line, load_command_class

from operations.management.commands.sekali import own_commands
from operations.management.nouns import NOUNS, command_for
from tests.lab.commands import command


def parse(noun, verb, *words):
    return command_for(noun, verb).create_parser("", "").parse_args(words)


@pytest.mark.parametrize("flag", ["--sett", "--setting", "--pyth"])
def test_every_command_refuses_them(flag):
    verbs = [command_for(noun, verb) for noun in NOUNS for verb in NOUNS[noun]]
    names = own_commands() | {"sekali": "operations"}
    for each in [*verbs, *(load_command_class(app, name) for name, app in names.items())]:
        parser = each.create_parser("", "")
        for action in parser._actions:
            action.required = False
        with pytest.raises(CommandError, match="write it in full"):
            parser.parse_args([flag, "a"])


@pytest.mark.parametrize(
    "line",
    [
        "sekali calls bulk-run-again * --set link=right --reason a",
        "sekali calls run-again a --set=link=right --reason a",
        "sekali calls run-again a --set link=right --settings b",
        "sekali dead-letters replay 1 --set link=right",
        "sekali --set link=right calls run-again a",
    ],
)
def test_set_points_to_the_commands_that_have_it(line):
    with pytest.raises(CommandError, match=r"dead-letters edit.*tasks run"):
        command(*line.split())


def test_the_exit_code_is_that_of_a_wrong_command_line():
    with pytest.raises(SystemExit) as end:
        execute_from_command_line(["manage.py", "sekali", "calls", "run-again", "a", "--set=a=b"])
    assert end.value.code == 2


def test_full_options_and_other_abbreviations_work():
    full = "--settings", "a", "--pythonpath=b"
    parsed = parse("calls", "cancel", "1", *full, "--reas", "--set c")
    assert (parsed.settings, parsed.pythonpath, parsed.reason) == ("a", "b", "--set c")
    assert parse("tasks", "run", "a", *full, "--set", "c=d").set == ["c=d"]


def test_a_repeated_flag_gets_one_warning(db):
    said = command("sekali", "dead-letters", "list", "--limit=1", "--limit=2")
    assert said.count("more than once") == 1
