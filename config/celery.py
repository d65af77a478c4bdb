"""For ``celery -A config``: Sekali's application. ``inventory.restocking`` has a stock one."""

import os

from sekali.celery import app

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

app.adopt_project()  # EXTRA_APPS may have Celery tasks

__all__ = ["app"]
