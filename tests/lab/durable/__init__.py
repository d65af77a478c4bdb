"""Celery applications with ``make_durable()``, their tasks, and projects that run them."""

import shutil
from pathlib import Path

from tests.docs.pages import new_project


def shop_project(lab, directory, database, **env):
    project = new_project(lab, directory, database)
    shutil.copytree(Path(__file__).parent / "project", project.path, dirs_exist_ok=True)
    project.env |= {"DJANGO_SETTINGS_MODULE": "shop.settings", **env}
    return project


def declare(app, function, **options):
    """Celery refuses a lambda unless it has a name."""
    function.__name__ = function.__name__.strip("<>") + "_task"
    return app.task(shared=False, lazy=False, **options)(function)
