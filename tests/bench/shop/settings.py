"""The same for every tool: kept connections, no middleware, and only warnings in the log."""

import os
from urllib.parse import unquote, urlsplit

from tests.bench.shop import TOOL

_database = urlsplit(os.environ["DATABASE_URL"])
_APPS = {
    "sekali": ["operations", "locks"],
    "celery": ["drf_idempotency"],
    "dramatiq": ["django_dramatiq"],
    "procrastinate": ["procrastinate.contrib.django"],
    "django_tasks": ["django_tasks", "django_tasks_db"],
    "dbos": [],
}

SECRET_KEY = "only for measurements"
ALLOWED_HOSTS = ["127.0.0.1"]
TIME_ZONE = "UTC"
ROOT_URLCONF = "tests.bench.shop.root_urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "rest_framework",
    "rest_framework.authtoken",
    *_APPS[TOOL],
    "tests.bench.shop",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _database.path[1:],
        "USER": _database.username,
        "PASSWORD": unquote(_database.password or ""),
        "HOST": _database.hostname,
        "PORT": _database.port,
        "CONN_MAX_AGE": None,
    }
}
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "operations.http.authentication.BearerAuthentication"
        if TOOL == "sekali"
        else "rest_framework.authentication.TokenAuthentication"
    ],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
    "DEFAULT_PARSER_CLASSES": ["rest_framework.parsers.JSONParser"],
}

SEKALI_REDIS_URL = os.environ["LOCKS_URL"]
SEKALI_BROKER_URL = os.environ["BROKER_URL"]
# An attempt that is suspended between two turns must not count as a long one, and be renewed.
SEKALI_CLAIM_TTL = SEKALI_LEASE_TTL = 120
SEKALI_DATABASE_IDLE_IN_TRANSACTION_TIMEOUT = 60
IDEMPOTENCY = {"BACKEND": "drf_idempotency.backends.database.DatabaseBackend"}
DRAMATIQ_BROKER = {
    "BROKER": "dramatiq.brokers.redis.RedisBroker",
    "OPTIONS": {"url": os.environ["BROKER_URL"]},
    "MIDDLEWARE": [
        "dramatiq.middleware.AgeLimit",
        "dramatiq.middleware.TimeLimit",
        "dramatiq.middleware.Callbacks",
        "dramatiq.middleware.Retries",
        "django_dramatiq.middleware.DbConnectionsMiddleware",
    ],
}
if TOOL == "django_tasks":
    TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
