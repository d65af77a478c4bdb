from celery import Celery

from operations.celery import make_durable

app = Celery("mysite")
make_durable(app, rerun_lost="declared")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
