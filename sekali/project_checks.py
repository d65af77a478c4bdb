"""System checks of what Sekali's installation means for the rest of the project."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core import checks
from django.core.management import find_commands, get_commands
from django.db import connections

from sekali.database import is_postgres


def check_driver(**_: Any) -> list[checks.CheckMessage]:
    """Warn if psycopg2 is installed, since Django now uses the psycopg 3 that Sekali brings."""
    if not (find_spec("psycopg2") and any(map(is_postgres, connections))):
        return []
    message = "psycopg2 is installed, but Django now uses psycopg 3, which Sekali needs."
    hint = (
        "Port raw SQL that relies on psycopg2: 'IN %s' becomes '= ANY(%s)' with a list, "
        "copy_expert() becomes copy(), and pgcode becomes sqlstate. Then uninstall psycopg2, or "
        "add 'operations.W016' to SILENCED_SYSTEM_CHECKS."
    )
    return [checks.Warning(message, hint=hint, id="operations.W016")]


def check_commands(**_: Any) -> list[checks.CheckMessage]:
    """Warn if one of Sekali's management commands hides another app's command of that name.

    Django runs the command of the app that comes first in ``INSTALLED_APPS``.
    """
    own, owners = ("operations", "locks"), get_commands()
    return [
        checks.Warning(
            f"Sekali's command '{name}' hides that of the app '{app.name}'.",
            hint=f"List '{owners[name]}' after '{app.name}' in INSTALLED_APPS. Sekali's command "
            f"stays available as 'manage.py sekali {name}'.",
            id="operations.W017",
        )
        for app in apps.get_app_configs()
        if app.name not in own
        for name in find_commands(str(Path(app.path, "management")))
        if owners.get(name) in own
    ]


ALL = (check_driver, check_commands)
