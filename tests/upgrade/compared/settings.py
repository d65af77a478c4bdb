"""A project that uses only what the previous release and this one both offer."""

import os

SECRET_KEY = "only for the comparison of two releases"
ALLOWED_HOSTS = ["testserver"]
TIME_ZONE = "UTC"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "operations",
    "locks",
    "store",
]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
ROOT_URLCONF = "store.urls"
SEKALI_DEPLOYMENT = "store"
SEKALI_UNDO_TIME = 0
