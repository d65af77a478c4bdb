from celery import Celery

from operations.celery import make_durable

app = Celery("mysite")
make_durable(app)
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
