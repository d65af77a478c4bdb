"""Django's defaults, with Sekali's timers too long to fire during a test."""

import os

SECRET_KEY = "only for counting"
ALLOWED_HOSTS = ["127.0.0.1"]
TIME_ZONE = os.environ["PGTZ"]
ROOT_URLCONF = "tests.costs.project"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "CONN_MAX_AGE": int(os.environ.get("MAX_AGE", "0")),
    }
}
REST_FRAMEWORK = {"DEFAULT_AUTHENTICATION_CLASSES": ["tests.costs.settings.Everybody"]}
SEKALI_REDIS_URL = os.environ["REDIS_URL"]
SEKALI_LOST_MESSAGE_AGE = 600
SEKALI_RATE_LIMIT = 10**6  # a process counts a hundredth of it at once


class Everybody:
    """Authenticates without a query, which would be the project's cost."""

    def authenticate(self, _request):
        from django.contrib.auth.models import User

        return User(pk=1), None
