"""One project, which runs on Celery or on Sekali as ``$DURABLE`` says."""

import os

from celery import Celery

app = Celery("shop")
if "DURABLE" in os.environ:
    from operations.celery import make_durable

    make_durable(app)
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
app.autodiscover_tasks(["shop"], related_name="late")
