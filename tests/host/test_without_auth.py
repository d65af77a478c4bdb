"""A project that has its own users, and not ``django.contrib.auth``."""

import pytest

from tests.docs.pages import new_project

pytestmark = pytest.mark.release

SETTINGS = """
import os
SECRET_KEY = "test"
INSTALLED_APPS = ["{app}", "operations", "locks"]
AUTH_USER_MODEL = "{app}.Person"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = dict(
    default=dict(ENGINE="django.db.backends.postgresql", NAME=os.environ["PGDATABASE"])
)
"""
MODELS = """
from django.contrib.auth.base_user import AbstractBaseUser
from django.db import models
class Person(AbstractBaseUser):
    email = models.EmailField(unique=True)
    USERNAME_FIELD = "email"
"""
JOB = """
from django.core.management import call_command, get_commands, load_command_class
from operations import operation, testing
call_command("migrate", verbosity=0, skip_checks=False)
for name, app in get_commands().items():
    load_command_class(app, name)
@operation("double")
def double(number: int):
    return 2 * number
handle = double.enqueue(21)
testing.drain()
print(handle.wait(1))
"""


@pytest.mark.parametrize("app", ["account", "auth"])
def test_it_migrates_and_runs_a_job(lab, postgres, broker, tmp_path, app):
    project = new_project(lab, tmp_path, postgres.create("without_auth"))
    project.env |= {"DJANGO_SETTINGS_MODULE": "settings", "REDIS_URL": broker.url}
    project.append("settings.py", SETTINGS.format(app=app))
    project.append(f"{app}/models.py", MODELS)
    project.run("-m", "django", "makemigrations", app)
    assert project.run("-m", "django", "shell", "-v0", "-c", JOB) == "42\n"
