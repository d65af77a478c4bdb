"""Print the settings, defaults and globals that installing Sekali must not change."""

import json
import logging
import re
import sys

from celery import Task, current_app
from django.apps import apps
from django.conf import settings
from django.contrib import admin
from django.db import connection, transaction
from django.template.loader import get_template
from django.test import Client
from kombu.transport import TRANSPORT_ALIASES
from rest_framework.settings import DEFAULTS, api_settings

if apps.is_installed("operations"):
    from parcels.operations import notify

    notify.enqueue("outside a transaction")

with transaction.atomic(), connection.cursor() as cursor:
    if apps.is_installed("operations"):
        notify.enqueue("inside a transaction")
    cursor.execute("SELECT name, setting FROM pg_settings WHERE name !~ '^plpgsql'")
    found = dict(cursor.fetchall())

current_app.loader.import_default_modules()
response = Client().post("/echo", {"text": "a" * 100_000})
found |= {
    **{name: getattr(settings, name) for name in dir(settings) if name.isupper()},
    **{f"drf {name}": getattr(api_settings, name) for name in DEFAULTS},
    **current_app.conf.table(with_defaults=True, censored=False),
    "celery": (current_app.main, Task.Request, current_app.Task.Request, dict(current_app.steps)),
    "tasks": sorted(current_app.tasks),
    "kombu": TRANSPORT_ALIASES,
    "psycopg": (connection.connection.prepare_threshold, connection.connection.cursor_factory),
    "logging": (
        logging.root.level,
        logging.root.handlers,
        logging.root.filters,
        logging.getLogRecordFactory(),
    ),
    "admin": (
        admin.site.site_header,
        admin.site.index_template,
        get_template("admin/index.html").origin,
    ),
    "response": (response.json(), response.headers),
}
del found["INSTALLED_APPS"]
json.dump({name: re.sub(r"0x\w+", "", repr(value)) for name, value in found.items()}, sys.stdout)
