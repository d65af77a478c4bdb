"""The settings of ``project.py``. The environment chooses the sessions."""

import os
from pathlib import Path

import django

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
]
if django.VERSION >= (6,):
    from django.utils.csp import CSP

    POLICY = "django.middleware.csp.ContentSecurityPolicyMiddleware"
    SECURE_CSP = {"script-src": [CSP.SELF, CSP.NONCE]}
    PROCESSORS.append("django.template.context_processors.csp")
else:
    from csp.constants import NONCE, SELF

    POLICY = "csp.middleware.CSPMiddleware"
    CONTENT_SECURITY_POLICY = {"DIRECTIVES": {"script-src": [SELF, NONCE]}}

MIDDLEWARE = [
    "whitenoise.middleware.WhiteNoiseMiddleware",
    POLICY,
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
