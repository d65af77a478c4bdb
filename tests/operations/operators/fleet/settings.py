"""The project of the tests of Celery tasks, with django-celery-beat and notifications."""

from tests.lab.durable.site import settings as site

SECRET_KEY, DATABASES = site.SECRET_KEY, site.DATABASES
INSTALLED_APPS = [*site.INSTALLED_APPS, "django_celery_beat"]
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
SEKALI_NOTIFY = ["ops@example.com"]
SEKALI_ADMIN_URL = "https://shop.example.com/admin"
