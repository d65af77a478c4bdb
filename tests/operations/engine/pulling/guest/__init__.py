"""A project with a Celery application of its own, into which Sekali is installed."""

import os

from celery import Celery

for name in ("memfd_create", "pidfd_open"):  # as on macOS
    vars(os).pop(name, None)

app = Celery("guest")
app.config_from_object("django.conf:settings", namespace="CELERY")
