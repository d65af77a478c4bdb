"""The shop's Celery application. Start its worker with ``celery -A config worker``."""

import os

from celery import Celery

from operations.celery import make_durable

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

app = Celery("config")
make_durable(app, keep_arguments=True)  # each call is stored in PostgreSQL
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
