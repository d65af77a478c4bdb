"""The durable side's Django project. The plain side has none."""

import os

SECRET_KEY = "only for Celery's integration tests"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
SEKALI_REDIS_URL = os.environ["TEST_BACKEND"]
