import os

from tests.lab.database_settings import from_environment

SECRET_KEY = "of this test"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", __package__]
INSTALLED_APPS += ["operations", "locks"]
DATABASES = {"default": from_environment()}
SEKALI_REDIS_URL = os.environ["GUEST_REDIS_URL"]

CELERY_ACCEPT_CONTENT = ["yaml"]
CELERY_WORKER_POOL = "threads"
CELERY_TASK_IGNORE_RESULT = True
