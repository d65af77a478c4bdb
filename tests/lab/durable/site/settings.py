import os

SECRET_KEY = "only for the tests of durable tasks"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
if "POOL" in os.environ:
    DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": 1, "max_size": 1, "timeout": 5}}
SEKALI_REDIS_URL = os.environ["REDIS_URL"]
SEKALI_MIDDLEWARE = ["operations.middleware.Locale", f"{__package__}.tasks.Tenant"]
