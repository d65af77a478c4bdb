import os

SECRET_KEY = "only for the model"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "CONN_MAX_AGE": None,
        # The clock is simulated, and nothing else runs that could end a wait for a lock.
        "OPTIONS": {"options": "-c search_path=public,clock,pg_catalog -c lock_timeout=5ms"},
    }
}
LOGGING = {"version": 1, "root": {"level": os.environ.get("LOG_LEVEL", "CRITICAL")}}

SEKALI_REDIS_URL = os.environ["REDIS_URL"]
SEKALI_DEFER_LIMIT = 120
SEKALI_OPERATION_RETENTION = SEKALI_KEY_RETENTION = 60
