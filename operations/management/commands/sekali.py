"""``manage.py sekali [NOUN VERB | COMMAND]``: lists Sekali's commands, or runs one of them."""

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import call_command, find_commands, get_commands, load_command_class
from django.core.management.base import BaseCommand, CommandError, CommandParser

from locks.management.repeated_flags import FlagCheckingCommand
from operations.management.nouns import NOUNS, command_for

#: The line of each noun and each other command in the list, by purpose.
PURPOSES = {
    "What the admin shows": {
        "calls": "Find, show, cancel or repeat calls.",
        "tasks": "List, pause, limit or run tasks.",
        "dead-letters": "List, replay, edit or discard dead letters.",
        "bulk-actions": "Follow, pause or cancel a bulk action.",
        "services": "Show the services and their circuit breakers.",
        "requests": "Find requests to @idempotent views.",
    },
    "Check the installation": {
        "doctor": "Check servers, workers and calls, and suggest fixes.",
        "settings": "Show Sekali's settings.",
    },
    "Leases and the cache": {
        "leases": "List the leases that are held, or release one.",
        "caches": "List the cache entries, or check their values.",
        "warm_cache": "Load values into the cache.",
    },
    "Run and monitor workers": {
        "sekali_worker": "Run the calls of @operation functions.",
        "dispatch": "Run the dispatcher in a process of its own.",
        "exporter": "Serve metrics for Prometheus.",
        "sekali_monitoring": "Write alert rules and Grafana dashboards.",
        "sekali_flower": "Run Flower.",
    },
    "Users and data": {
        "tokens": "Issue, list or revoke API tokens.",
        "export_user": "Print what is stored about a user.",
        "erase_user": "Erase what is stored about a user.",
        "sekali_neutralize": "End all unfinished work in a copy of a database.",
    },
}


class Command(FlagCheckingCommand):
    help = "List Sekali's commands, or run one, even if another app has a command of that name."
    requires_system_checks = ()  # the named command runs its own checks

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "name", nargs="?", metavar="COMMAND", help=f"{', '.join(NOUNS)}, or another command."
        )
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="Its verb and arguments.")

    def run_from_argv(self, argv: list[str]) -> None:
        if argv[2:] and (found := _find(argv[2], argv[3:])):
            command, arguments = found
            name = " ".join(argv[1 : len(argv) - len(arguments)])
            command.run_from_argv([argv[0], name, *arguments])
        else:
            super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> Any:
        self._overridden = ()  # the named command warns of its own repeated flags
        return super().execute(*args, **options)

    def handle(self, *_: Any, **options: Any) -> None:
        name, words = options["name"], options["arguments"]
        if name is None:
            self._list(PURPOSES, "COMMAND")
        elif found := _find(name, words):
            command, arguments = found
            streams = {each: options[each] for each in ("stdout", "stderr") if each in options}
            call_command(command, *arguments, **streams)
        elif name not in NOUNS:
            raise _invalid_choice(name, (each for lines in PURPOSES.values() for each in lines))
        elif words and words[0] not in ("-h", "--help"):
            raise _invalid_choice(words[0], NOUNS[name])
        else:
            verbs = {verb: _purpose(name, verb) for verb in NOUNS[name]}
            self._list({f"manage.py sekali {name} VERB": verbs}, f"{name} VERB")

    def _list(self, sections: dict[str, dict[str, str]], usage: str) -> None:
        for heading, lines in sections.items():
            self.stdout.write(heading, self.style.MIGRATE_HEADING)
            for name, line in lines.items():
                self.stdout.write(f"  {name:<19}{line}")
            self.stdout.write()
        self.stdout.write(f"For a command's options, run: manage.py sekali {usage} --help")


def _find(name: str, words: list[str]) -> tuple[BaseCommand, list[str]] | None:
    """Return the command that a command line names, and the arguments for that command."""
    if words and words[0] in NOUNS.get(name, ()):
        return command_for(name, words[0]), words[1:]
    return (_load(name), words) if name in own_commands() else None


def own_commands() -> dict[str, str]:
    """Return the app of each of Sekali's commands, by the command's name."""
    return {
        name: app.name
        for app in apps.get_app_configs()
        if app.name in ("operations", "locks")
        for name in find_commands(str(Path(app.path, "management")))
        if name != "sekali"
    }


def _load(name: str) -> BaseCommand:
    """Return Sekali's command, or the project's subclass that ``manage.py NAME`` would run."""
    own, app = load_command_class(own_commands()[name], name), get_commands()[name]
    try:
        chosen = load_command_class(app, name)
    except Exception as error:
        # An unrelated command must not break Sekali's. But without a subclass, these two would
        # report success for only a part of a user's data.
        if name in ("erase_user", "export_user"):
            raise
        sys.stderr.write(f"Warning: the command {name} of {app} is ignored: {error!r}\n")
        return own
    return chosen if isinstance(chosen, type(own)) else own


def _purpose(noun: str, verb: str) -> str:
    """Return the first sentence of a verb's help."""
    return command_for(noun, verb).help.partition(". ")[0].removesuffix(".") + "."


def _invalid_choice(word: str, choices: Iterable[str]) -> CommandError:
    return CommandError(
        f"invalid choice: {word!r}. Choose from: {', '.join(choices)}.", returncode=2
    )
