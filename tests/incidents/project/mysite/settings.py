"""The project has no admin. ``console`` adds one for a process of its own."""

import os

SECRET_KEY = "only for the tests of incidents"
ALLOWED_HOSTS = ["127.0.0.1"]
TIME_ZONE = "UTC"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "shop",
    "operations",
    "locks",
]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = os.environ["REDIS_URL"]
CELERY_TASK_ROUTES = {"shop.tasks.build_report": {"queue": "reports"}}
SEKALI_UNDO_TIME = 0
if "BEAT" in os.environ:
    CELERY_BEAT_SCHEDULE = {"stock": {"task": "shop.tasks.sync_stock", "schedule": 2, "args": [0]}}
