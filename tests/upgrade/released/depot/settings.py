import os

SECRET_KEY = "depot"
ALLOWED_HOSTS = ["testserver"]
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "operations",
    "locks",
    "depot",
]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
ROOT_URLCONF = "depot.urls"
SEKALI_UNDO_TIME = 0.1
