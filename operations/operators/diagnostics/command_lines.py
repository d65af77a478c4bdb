"""Writes the command lines that advice shows, with the project's own ``celery -A`` path."""

import shlex
import sys
from types import ModuleType
from typing import Any

from operations.engine.broker import selection
from operations.store.accepting import deployments
from operations.store.controls.workers import Role, needed_roles


def how_to_start() -> str:
    return " and ".join(dict.fromkeys(map(command_for, needed_roles())))


def command_for(role: Role, *queues: str) -> str:
    """Return the command line that starts a worker for queues of this sort."""
    option = f" --queues {shlex.quote(','.join(queues))}" if queues else ""
    if role == Role.CELERY_WORKER:
        return celery_command(f"worker{option}")
    if not queues and (app := selection.application()):
        return f"celery -A {_path_of(app)} worker"
    return f"manage.py sekali_worker{option}"


def celery_command(arguments: str) -> str:
    """Return ``celery -A app <arguments>`` for each durable application, joined by "or"."""
    paths = dict.fromkeys(map(_path_of, list(deployments.applications)))
    return " or ".join(f"celery -A {path} {arguments}" for path in paths) or f"celery {arguments}"


def _path_of(app: Any) -> str:
    """Return the import path of a Celery application, for ``celery -A``.

    The application's name may be any text, so search ``sys.modules`` for the object. The module
    that creates the application comes first there, since its import ends first.
    """
    unusable = "celery", "__main__", "__mp_main__"
    modules = {
        name: vars(module)
        for name, module in sys.modules.copy().items()
        if type(module) is ModuleType and name.partition(".")[0] not in unusable
    }
    for name, members in modules.items():
        if members.get("app") is app:
            package = name.removesuffix(".celery")
            return package if modules.get(package, {}).get("app", app) is app else name
        for attribute, value in members.copy().items():
            if value is app:
                return f"{name}:{attribute}"
    return str(app.main)
