import os

SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "operations",
    "locks",
    "shop",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "HOST": os.environ["PGHOST"],
        "PORT": os.environ["PGPORT"],
        "TEST": {"NAME": os.environ["PGDATABASE"]},
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ROOT_URLCONF = "shop.views"
SEKALI_REDIS_URL = CELERY_BROKER_URL = os.environ.get("REDIS", "memory://")
CELERY_TASK_ALWAYS_EAGER = os.environ.get("WAY") == "eager"
PROVIDER_URL = os.environ.get("PROVIDER_URL", "https://provider.invalid")
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
