"""Only the admin and Celery. The other packages of ``shop`` would hide what Sekali imports."""

import os

from celery import Celery

IS_DURABLE = os.environ["BENCH_TOOL"] == "sekali"
STAGE = os.environ["BENCH_STAGE"]

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
if IS_DURABLE:
    from operations.celery import make_durable

    make_durable(app)
