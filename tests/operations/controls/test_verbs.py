"""``manage.py sekali NOUN VERB`` reaches the command that does the work, or its subclass."""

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

from operations.management.spellings import NOUNS
from operations.management.verbs import command_for
from tests.lab.commands import sekali


def exit_code(line):
    with pytest.raises(SystemExit) as end:
        execute_from_command_line(["manage.py", "sekali", *line.split()])
    return end.value.code


@pytest.mark.parametrize(
    ("new", "old"),
    [
        ("calls show a", "operation a"),
        ("calls run-now a --reason b", "operation a --run-now --reason b"),
        ("calls signal paid a --value 1", "operation a --signal paid --value 1"),
        ("calls list --tenant a b", "sekali_tasks waiting b --scope a"),
        ("calls bulk-cancel a --no-wait", "sekali_tasks cancel a --no-wait"),
        ("tasks describe --json", "sekali_tasks --json"),
        ("tasks pause a b --reason c --traceback", "kinds --traceback pause a b --reason c"),
        ("dead-letters list --task a --cause b", "dead_letters list --k a --group b"),
        ("dead-letters list --kind a --text b", "dead_letters list --kind a --t b"),
        ("dead-letters replay 1 2 --service a", "dead_letters replay 1 2 --dependency a"),
        ("bulk-actions show 1 --wait", "replay_runs show 1 --wait"),
        ("services list --json", "dependencies --json"),
        ("services release a b --reason c", "dependencies release a b --reason c"),
        ("requests find a --json", "sekali_requests find a --json"),
    ],
)
def test_both_spellings_give_the_same_command_the_same_options(new, old):
    (noun, verb, *words), (name, *old_words) = new.split(), old.split()
    command, earlier = command_for(noun, verb), load_command_class("operations", name)
    assert type(command) is type(earlier)
    expected = vars(earlier.create_parser("", "").parse_args(old_words)) | {"sekali_verb": verb}
    assert vars(command.create_parser("", "").parse_args(words)) == expected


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
        "dead-letters replay --task a --kind b",
        "calls waiting",
        "letters list",
    ],
)
def test_a_wrong_command_line_does_nothing(line):
    assert exit_code(line) == 2


def test_a_verb_warns_of_a_repeated_flag(db, capsys):
    sekali("dead-letters list --limit 1 --limit 2")
    assert "--limit is given more than once" in capsys.readouterr().err


def test_an_error_has_the_words_of_its_spelling(db):
    with pytest.raises(CommandError, match="There is no task 'a'"):
        sekali("dead-letters list --task a")
    with pytest.raises(CommandError, match="There is no kind 'a'"):
        sekali("dead_letters list --kind a")


def override(monkeypatch, name, base):
    class Command(base):
        def handle(self, *_, **__):
            return "the project's"

    monkeypatch.setitem(get_commands(), name, "mine")
    module = SimpleNamespace(Command=Command)
    monkeypatch.setitem(sys.modules, f"mine.management.commands.{name}", module)


@pytest.mark.parametrize(
    ("name", "line"), [("erase_user", "erase_user ann --reason a"), ("kinds", "tasks list")]
)
def test_the_projects_subclass_runs(monkeypatch, name, line):
    override(monkeypatch, name, type(load_command_class("operations", name)))
    assert sekali(line) == "the project's\n"


def test_an_unrelated_command_of_the_same_name_does_not_run(db, monkeypatch):
    override(monkeypatch, "replay_runs", BaseCommand)
    assert sekali("bulk-actions list --json") == "[]\n"


def test_a_namesake_that_cannot_be_imported_stops_an_erasure_but_no_report(db, monkeypatch, capsys):
    for name in ("replay_runs", "erase_user"):
        monkeypatch.setitem(get_commands(), name, "missing")
    assert sekali("bulk-actions list --json") == "[]\n"
    assert "is ignored" in capsys.readouterr().err
    with pytest.raises(ImportError):
        sekali("erase_user ann --reason a")
