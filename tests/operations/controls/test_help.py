"""The list of commands, and the help of each action of ``sekali_tasks``."""

import re

import pytest
from django.core.management import call_command, find_commands

from deploy.local import TREE
from operations.management.spellings import NOUNS


def options_in_help(capsys, *action):
    with pytest.raises(SystemExit, match="0"):
        call_command("sekali_tasks", *action, "--help")
    text = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
    return set(re.findall(r"(?m)^  --([\w-]+)", text))


def test_sekali_lists_every_command_once(capsys):
    call_command("sekali")
    listed = re.findall(r"(?m)^  ([\w-]+) +\w", capsys.readouterr().out)
    own = find_commands(f"{TREE}/operations/management") + find_commands(f"{TREE}/locks/management")
    behind_nouns = {line.split()[0] for verbs in NOUNS.values() for line in verbs.values()}
    assert sorted([*listed, *behind_nouns, "sekali"]) == sorted([*own, *NOUNS])


def test_the_help_of_an_action_has_only_its_options(capsys):
    assert options_in_help(capsys, "find") == {"operations", "limit", "before", "json"}
    assert options_in_help(capsys, "adopt", "blue") == {"reason", "by", "json"}
    assert options_in_help(capsys, "cancel") & {"id", "rate", "set"} == {"id"}
    assert options_in_help(capsys) >= {"id", "rate", "set"}


def test_an_option_may_precede_the_action_or_be_a_keyword(db, capsys):
    call_command("sekali_tasks", "--json", "waiting", "--reason=unused")
    call_command("sekali_tasks", action="waiting", json=True)
    assert capsys.readouterr().out == "[]\n[]\n"
