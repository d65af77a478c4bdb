"""The second Celery application, for ``celery -A inventory.restocking worker``."""

from celery import Celery
from celery.local import Proxy

from config import celery_defaults
from operations.celery import make_durable

app = Celery("restocking", set_as_current=False, include=["inventory.tasks", "purchases.tasks"])
make_durable(app, only=["inventory.*", "purchases.tasks.*"], keep_arguments=True)
app.add_defaults(lambda: celery_defaults.for_broker() | {"task_default_queue": "restocking"})

#: This application's copy of the task. ``inventory.tasks.restock`` is the current application's.
restock = Proxy(lambda: app.tasks["inventory.restock"])
