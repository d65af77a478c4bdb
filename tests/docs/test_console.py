"""The recipe for a separate console, in a project whose users and forms are far from Django's."""

import pytest

from tests.docs.pages import blocks, new_project, read
from tests.host.installation import commands

pytestmark = pytest.mark.slow

SETTINGS = """
import os
SECRET_KEY, ALLOWED_HOSTS = "test", ["*"]
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "people"]
INSTALLED_APPS += ["allauth.account", "operations", "locks"]
AUTH_USER_MODEL = "people.Person"
AUTHENTICATION_BACKENDS = ["people.sso.Backend"]
FORM_RENDERER = "people.forms.Renderer"
STORAGES = {
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"}
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
"""
MODELS = """
from django.contrib.auth.models import AbstractBaseUser, BaseUserManager, PermissionsMixin
from django.db import models

class Person(PermissionsMixin, AbstractBaseUser):
    email = models.EmailField(unique=True)
    is_active = models.BooleanField(default=True)
    is_staff = models.BooleanField(default=True)
    objects = BaseUserManager()
    USERNAME_FIELD = "email"

    def has_perm(self, perm, obj):
        return super().has_perm(perm, obj)
"""
# A stand-in for django-allauth, which makes the same demand at start-up.
ALLAUTH_APP = """
from django.apps import AppConfig
from django.conf import settings

class Account(AppConfig):
    name = "allauth.account"

    def ready(self):
        assert "allauth.account.middleware.AccountMiddleware" in settings.MIDDLEWARE
"""
ALLAUTH_MIDDLEWARE = """
def AccountMiddleware(get_response):
    return get_response
"""
VISITS = """
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import Group
from django.test import Client, override_settings
from people.models import Person

def statuses(email, *groups):
    person = Person.objects.create(email=email, password=make_password("secret"))
    person.groups.set(Group.objects.filter(name__in=groups))
    client = Client(raise_request_exception=False)
    client.post("/admin/login/", {"username": email, "password": "secret"})
    pages = ("overview", "operation", "deadletter", "kindcontrol/pause")
    return {client.get(f"/admin/operations/{page}/").status_code for page in pages}

assert statuses("operator@shop.test", "operator") == {200}
assert statuses("nobody@shop.test") == {403}
assert "default-src 'self'" in Client().get("/admin/login/")["Content-Security-Policy"]
with override_settings(AUTHENTICATION_BACKENDS=["django.contrib.auth.backends.ModelBackend"]):
    assert statuses("control@shop.test", "operator") == {500}
"""


def test_the_pages_open_although_has_perm_needs_an_object(lab, postgres, broker, tmp_path):
    with new_project(lab, tmp_path, postgres.create("console")) as project:
        project.env |= {"DJANGO_SETTINGS_MODULE": "mysite.console", "REDIS_URL": broker.url}
        project.append("mysite/settings.py", SETTINGS)
        project.append("people/models.py", MODELS)
        project.append("allauth/__init__.py", "")
        project.append("allauth/account/apps.py", ALLAUTH_APP)
        project.append("allauth/account/middleware.py", ALLAUTH_MIDDLEWARE)
        for _, file, code in blocks(read("topics/console")):
            if file:
                project.append(file, code)
        script = commands("makemigrations people -v0", "migrate -v0") + VISITS
        project.run("-m", "django", "shell", "-v0", "-c", script)
