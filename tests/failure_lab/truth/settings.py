import os

SECRET_KEY = "only for the failure lab"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
INSTALLED_APPS.append(__package__)
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
SEKALI_REDIS_URL = os.environ["REDIS_URL"]
