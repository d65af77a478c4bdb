import os

from tests.differential.service import OPTIONS

SECRET_KEY = "only for the differential tests"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", *OPTIONS["apps"]]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
if OPTIONS["is_durable"]:
    INSTALLED_APPS += ["operations", "locks"]
if "WITHOUT_DATABASE" in os.environ:
    DATABASES = {}
