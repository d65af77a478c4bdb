import os

#: "plain", "sekali", or "control" for Sekali without some of its guards.
SIDE = os.environ["TWIN_SIDE"]
USES_SEKALI = SIDE != "plain"
CODE = f"{__package__}.{'with_sekali' if USES_SEKALI else 'plain'}"

SECRET_KEY = "only for the differential tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = f"{__package__}.urls"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", __package__]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "ATOMIC_REQUESTS": True,
    }
}
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": os.environ["REDIS_URL"],
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}
if USES_SEKALI:
    INSTALLED_APPS += ["operations", "locks"]
    MIDDLEWARE = ["operations.http.busy.BusyMiddleware"]
    SEKALI_RETRY_BACKOFF = [0.5]  # the mean delay of the plain twins
