"""System checks of what Sekali's installation means for the rest of the project."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.management import find_commands, get_commands
from django.db import connections, router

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


def check_shared_apps(**_: Any) -> list[checks.CheckMessage]:
    """Report an error if django-tenants would create Sekali's tables in no schema.

    ``migrate`` would still record the migrations as applied, so the error must stop that command.
    """
    shared = getattr(settings, "SHARED_APPS", None)
    if shared is None or getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        return []
    listed = [*shared, *getattr(settings, "TENANT_APPS", ())]
    if any(name.partition(".")[0] == "operations" for name in listed):
        return []
    if router.allow_migrate("default", "operations"):
        return []
    message = "'operations' is not in SHARED_APPS, so migrate would not create Sekali's tables."
    hint = "Add 'operations' and 'locks' to SHARED_APPS."
    return [checks.Error(message, hint=hint, id="operations.E036")]


ALL = (check_driver, check_commands, check_shared_apps)
