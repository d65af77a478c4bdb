"""The settings of ``project.py``. The environment chooses the sessions."""

import os
from pathlib import Path

from django.utils.csp import CSP

SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "checkout", ["*"], "project"
CONTRIB = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
INSTALLED_APPS = [*(f"django.contrib.{name}" for name in CONTRIB), "operations", "locks"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.filebased.FileBasedCache",
        "LOCATION": Path("cache").resolve(),
    }
}
SESSION_ENGINE = f"django.contrib.sessions.backends.{os.environ['SESSIONS']}"
SESSION_SAVE_EVERY_REQUEST = bool(os.environ["SAVE_ALWAYS"])
STATIC_URL, WHITENOISE_USE_FINDERS = "/static/", True

PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "django.template.context_processors.csp",
]
SECURE_CSP = {"script-src": [CSP.SELF, CSP.NONCE]}

MIDDLEWARE = [
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "django.middleware.csp.ContentSecurityPolicyMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [Path(__file__).parent],
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": PROCESSORS},
    }
]
