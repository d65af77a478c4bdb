"""The list of commands, and the help of each verb."""

import re

import pytest
from django.core.management import BaseCommand, call_command, find_commands

from deploy.local import TREE
from operations.management.nouns import NOUNS


def options_in_help(capsys, verb):
    with pytest.raises(SystemExit, match="0"):
        call_command("sekali", "calls", verb, "--help")
    text = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
    of_django = BaseCommand().create_parser("", "").format_help()
    return {name for name in re.findall(r"(?m)^  --([\w-]+)", text) if f"--{name}" not in of_django}


def test_sekali_lists_every_command_once(capsys):
    call_command("sekali")
    listed = re.findall(r"(?m)^  ([\w-]+) +\w", capsys.readouterr().out)
    own = find_commands(f"{TREE}/operations/management") + find_commands(f"{TREE}/locks/management")
    assert sorted([*listed, "sekali"]) == sorted([*own, *NOUNS])


def test_the_help_of_a_verb_has_only_its_options(capsys):
    assert options_in_help(capsys, "find") == {"operations", "limit", "before", "json"}
    assert options_in_help(capsys, "adopt") == {"reason", "by", "json"}
    assert options_in_help(capsys, "bulk-cancel") & {"id", "rate", "set"} == {"id"}
