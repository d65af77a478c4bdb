from tests.failure_lab.truth.settings import *

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "operations", "locks"]
