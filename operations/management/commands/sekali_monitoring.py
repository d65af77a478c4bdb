"""``manage.py sekali_monitoring DIRECTORY``: write Prometheus alerts and Grafana dashboards."""

from argparse import ArgumentParser
from importlib.resources import files
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from locks.management.repeated_flags import FlagCheckingCommand


class Command(FlagCheckingCommand):
    help = "Write the alert rules for Prometheus and the dashboards for Grafana to a directory."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("directory", type=Path)
        parser.add_argument("--force", action="store_true", help="Replace files that differ.")

    def handle(self, *_: Any, directory: Path, force: bool, **__: Any) -> None:
        shipped = (files("operations.operators.diagnostics") / "monitoring").iterdir()
        contents = {directory / file.name: file.read_bytes() for file in shipped}
        try:
            for path, content in contents.items():
                if not force and path.exists() and path.read_bytes() != content:
                    raise CommandError(f"{path} exists and differs. To replace it, add --force.")
            directory.mkdir(parents=True, exist_ok=True)
            for path, content in sorted(contents.items()):
                path.write_bytes(content)
                self.stdout.write(str(path))
        except OSError as error:
            raise CommandError(f"Cannot write {error.filename}: {error.strerror}.") from error
