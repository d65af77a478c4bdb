"""``manage.py sekali COMMAND``: reaches a command whose name the project also uses."""

import argparse
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import call_command, find_commands, load_command_class
from django.core.management.base import BaseCommand, CommandParser


def _commands() -> dict[str, str]:
    return {
        name: app.name
        for app in apps.get_app_configs()
        if app.name in ("operations", "locks")
        for name in find_commands(str(Path(app.path, "management")))
        if name != "sekali"
    }


class Command(BaseCommand):
    help = "Run one of Sekali's commands, also if another app has a command of the same name."
    requires_system_checks = ()  # the named command runs its own checks

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "name", choices=sorted(_commands()), metavar="COMMAND", help="Its name."
        )
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="Its arguments.")

    def run_from_argv(self, argv: list[str]) -> None:
        if argv[2:] and (app := _commands().get(argv[2])):
            load_command_class(app, argv[2]).run_from_argv([argv[0], *argv[2:]])
        else:
            super().run_from_argv(argv)

    def handle(self, *_: Any, **options: Any) -> None:
        command = load_command_class(_commands()[options["name"]], options["name"])
        streams = {name: options[name] for name in ("stdout", "stderr") if name in options}
        call_command(command, *options["arguments"], **streams)
