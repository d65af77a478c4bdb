"""``manage.py sekali NOUN VERB`` has its own parser, and ``sekali COMMAND`` runs a subclass."""

import re
import sys
from types import SimpleNamespace

import pytest
from django.core.management import (
    BaseCommand,
    CommandError,
    execute_from_command_line,
    get_commands,
    load_command_class,
)

from operations.management.nouns import NOUNS
from tests.lab.commands import sekali


def exit_code(line):
    with pytest.raises(SystemExit) as end:
        execute_from_command_line(["manage.py", "sekali", *line.split()])
    return end.value.code


@pytest.mark.parametrize("noun", NOUNS)
def test_each_noun_and_verb_has_its_own_help(noun, capsys):
    assert re.findall(r"(?m)^  (\S+) +\w", sekali(f"{noun} --help")) == list(NOUNS[noun])
    for verb in NOUNS[noun]:
        assert exit_code(f"{noun} {verb} --help") == 0
        text = capsys.readouterr().out
        assert f"manage.py sekali {noun} {verb}" in text
        assert not re.search("--(kind|group|dependency|scope|cancel) ", text)


@pytest.mark.parametrize(
    "line",
    [
        "calls show a --canc --reason b",
        "calls cancel a --terminate --reason b",
        "tasks describe cancel a --reason b",
        "services list close a --reason b",
        "services release a b --hold 1 --reason c",
        "dead-letters replay --task a --task b",
        "dead-letters list --kind a",
        "calls waiting",
        "letters list",
    ],
)
def test_a_wrong_command_line_does_nothing(line):
    assert exit_code(line) == 2


def test_a_verb_warns_of_a_repeated_flag(db, capsys):
    sekali("dead-letters list --limit 1 --limit 2")
    assert "--limit is given more than once" in capsys.readouterr().err


def test_an_error_has_the_words_of_the_admin(db):
    with pytest.raises(CommandError, match="There is no task 'a'"):
        sekali("dead-letters list --task a")


def override(monkeypatch, name, base):
    class Command(base):
        def handle(self, *_, **__):
            return "the project's"

    monkeypatch.setitem(get_commands(), name, "mine")
    module = SimpleNamespace(Command=Command)
    monkeypatch.setitem(sys.modules, f"mine.management.commands.{name}", module)


def test_the_projects_subclass_runs(monkeypatch):
    override(monkeypatch, "erase_user", type(load_command_class("operations", "erase_user")))
    assert sekali("erase_user ann --reason a") == "the project's\n"


def test_an_unrelated_command_of_the_same_name_does_not_run(monkeypatch):
    override(monkeypatch, "settings", BaseCommand)
    assert "SEKALI_DEFER_LIMIT" in sekali("settings")


def test_a_namesake_that_cannot_be_imported_stops_an_erasure_but_no_report(db, monkeypatch, capsys):
    for name in ("settings", "erase_user"):
        monkeypatch.setitem(get_commands(), name, "missing")
    assert "SEKALI_DEFER_LIMIT" in sekali("settings")
    assert "is ignored" in capsys.readouterr().err
    with pytest.raises(ImportError):
        sekali("erase_user ann --reason a")
