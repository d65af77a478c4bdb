"""Stands for ``config.celery`` without ``SHOP_TASKS``: Sekali's own application."""

import os

from sekali.celery import app

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

app.adopt_project()  # EXTRA_APPS may have Celery tasks

__all__ = ["app"]
