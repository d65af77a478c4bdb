"""The same for every tool: kept connections, and only the tool's own middleware and logging."""

import os
from urllib.parse import unquote, urlsplit

from tests.bench.shop import TOOL

_database = urlsplit(os.environ["DATABASE_URL"])
_APPS = {
    "sekali": ["operations", "locks"],
    "celery": [],
    "dramatiq": ["django_dramatiq"],
    "procrastinate": ["procrastinate.contrib.django"],
    "django_tasks": ["django_tasks", "django_tasks_db"],
    "dbos": [],
    "pgqueuer": [],
}

SECRET_KEY = "only for measurements"
ALLOWED_HOSTS = ["127.0.0.1"]
TIME_ZONE = "UTC"
ROOT_URLCONF = "tests.bench.shop.root_urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "rest_framework",
    "rest_framework.authtoken",
    *_APPS[TOOL],
    "tests.bench.shop",
]
MIDDLEWARE = ["operations.http.busy.BusyMiddleware"] if TOOL == "sekali" else []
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
if "BENCH_AS_INSTALLED" in os.environ:
    del DATABASES["default"]["CONN_MAX_AGE"]
if "BENCH_RESULTS" in os.environ:
    INSTALLED_APPS.append("django_celery_results")
if "BENCH_KEYS" in os.environ:
    INSTALLED_APPS += ["drf_idempotency", "drf_idempotencykey"]
    IDEMPOTENCY = {"BACKEND": "drf_idempotency.backends.database.DatabaseBackend"}
    ROOT_URLCONF = "tests.bench.shop.keyed_urls"
if "BENCH_FORMS" in os.environ:
    INSTALLED_APPS += ["django.contrib.sessions", "django.contrib.messages"]
    MIDDLEWARE += [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    ROOT_URLCONF = "tests.bench.shop.form_urls"
if "BENCH_MAX_AGE" in os.environ:
    DATABASES["default"] |= {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}
if "BENCH_CONSOLE" in os.environ:
    INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "sessions", "messages")]
    MIDDLEWARE += [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    _processors = [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]
    TEMPLATES = [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": _processors},
        }
    ]
    STATIC_URL = "/static/"
    SEKALI_NOTIFY = ["operator@example.com"]
    MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
if pool_size := os.environ.get("BENCH_POOL"):
    _pool = {"min_size": 2, "max_size": int(pool_size)}
    DATABASES["default"] |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": _pool}}
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "operations.http.authentication.BearerAuthentication"
        if os.environ.get("BENCH_SCHEME") == "Bearer"
        else "rest_framework.authentication.TokenAuthentication"
    ],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
    "DEFAULT_PARSER_CLASSES": ["rest_framework.parsers.JSONParser"],
}

SEKALI_REDIS_URL = os.environ["LOCKS_URL"]
SEKALI_BROKER_URL = os.environ["BROKER_URL"]
SEKALI_WORKER_EVENTS = "BENCH_EVENTS" in os.environ
if "BENCH_LONG_CALLS" in os.environ:
    SEKALI_SOFT_TIME_LIMIT, SEKALI_TIME_LIMIT = 300, 330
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
