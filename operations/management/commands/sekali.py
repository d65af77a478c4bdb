"""``manage.py sekali [COMMAND]``: lists Sekali's commands, or runs one of them."""

import argparse
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import call_command, find_commands, load_command_class
from django.core.management.base import BaseCommand, CommandParser

#: Each command's line in the list, by purpose.
PURPOSES = {
    "Find out what is happening": {
        "doctor": "Check servers, workers and calls, and suggest fixes.",
        "operation": "Show one call's history, or act on that call.",
        "dependencies": "Show the services and their circuit breakers.",
        "sekali_requests": "Find requests to @idempotent views.",
        "settings": "Show Sekali's settings.",
    },
    "Act on tasks and calls": {
        "sekali_tasks": "List the tasks, or find, cancel or make calls.",
        "kinds": "Show each task's backlog, or pause or limit a task.",
        "dead_letters": "List, replay, edit or discard dead letters.",
        "replay_runs": "Follow, pause or cancel a bulk action.",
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


def _commands() -> dict[str, str]:
    return {
        name: app.name
        for app in apps.get_app_configs()
        if app.name in ("operations", "locks")
        for name in find_commands(str(Path(app.path, "management")))
        if name != "sekali"
    }


class Command(BaseCommand):
    help = "List Sekali's commands, or run one, even if another app has a command of that name."
    requires_system_checks = ()  # the named command runs its own checks

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "name", nargs="?", choices=sorted(_commands()), metavar="COMMAND", help="Its name."
        )
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="Its arguments.")

    def run_from_argv(self, argv: list[str]) -> None:
        if argv[2:] and (app := _commands().get(argv[2])):
            load_command_class(app, argv[2]).run_from_argv([argv[0], *argv[2:]])
        else:
            super().run_from_argv(argv)

    def handle(self, *_: Any, **options: Any) -> None:
        if options["name"] is None:
            self._list()
            return
        command = load_command_class(_commands()[options["name"]], options["name"])
        streams = {name: options[name] for name in ("stdout", "stderr") if name in options}
        call_command(command, *options["arguments"], **streams)

    def _list(self) -> None:
        for purpose, lines in PURPOSES.items():
            self.stdout.write(purpose, self.style.MIGRATE_HEADING)
            for name, line in lines.items():
                self.stdout.write(f"  {name:<19}{line}")
            self.stdout.write()
        self.stdout.write("For a command's options, run: manage.py sekali COMMAND --help")
