"""A project that followed ``docs/install.md`` of 2fe9b33: star import, ``make_app``, beat."""

import json
import re
from typing import Any

import httpx
import pytest

from deploy.local import TREE
from deploy.local.ports import HOST
from tests.host.installation import HostProject, commands, from_wheel, run
from tests.lab.services import Lab
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release

#: What the project has of its own.
_SETTINGS = """
import os
AUTH_USER_MODEL = "people.Person"
INSTALLED_APPS += ["people", "parcels"]
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": ["people.authentication.ByName"],
    "DEFAULT_PERMISSION_CLASSES": ["people.authentication.HasPaid"],
}
"""
_ANOTHER_DATABASE = """
DATABASES["archive"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "archive"}
"""
_MODELS = """
import uuid
from django.contrib.auth.models import AbstractBaseUser, BaseUserManager, PermissionsMixin
from django.db import models

class People(BaseUserManager):
    def create_superuser(self, email, password):
        person = self.model(email=email, is_staff=True, is_superuser=True)
        person.set_password(password)
        person.save()
        return person

class Person(AbstractBaseUser, PermissionsMixin):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    email = models.EmailField(unique=True)
    is_active = models.BooleanField(default=True)
    is_staff = models.BooleanField(default=False)
    objects = People()
    USERNAME_FIELD = "email"
"""
_AUTHENTICATION = """
from rest_framework.authentication import BaseAuthentication
from rest_framework.permissions import BasePermission
from people.models import Person

class ByName(BaseAuthentication):
    def authenticate(self, request):
        person = Person.objects.filter(email=request.headers.get("X-Person", "")).first()
        return person and (person, None)

class HasPaid(BasePermission):
    def has_permission(self, request, view):
        return request.headers.get("X-Paid") == "yes"
"""

#: A person, by the name with which she logs in. She has a dead letter, and the platform itself an
#: operation.
ANN = "ann@shop.test"
_ANN = f"""
from datetime import timedelta
from operations.states import claims
from operations.states import settlement
from operations.choices import Category
from operations.dead_letters.system_user import system_user
from operations.models import Operation
from operations.states.ending_types import Dead, Failure
from operations.submission import submit
from people.models import Person

ann = Person.objects.create_superuser("{ANN}", password="only-here")
for owner in (system_user(), ann.pk):
    submit("parcels.send", owner=owner, key="first", data={{"address": "x"}})
dead = Operation.objects.get(owner=ann).pk
row = claims.claim(dead, "parcels.send", claimed_by="test", fifo=False)
failure = Failure(Category.BUG, "RuntimeError", "boom", signature="a" * 64)
settlement.settle(row, Dead(failure), retention=timedelta(days=1))
"""
#: Commands that find her.
_COMMANDS = f"""
from django.core.management import call_command
call_command("tokens", "issue", "{ANN}")
call_command("tokens", "list", "{ANN}")
call_command("sekali", "dead-letters", "list", "--owner", "{ANN}")
call_command("sekali", "dead-letters", "discard", "--owner={ANN}", "--by={ANN}", "--reason=a test")
"""


@pytest.fixture
def project(lab, tmp_path, tmp_path_factory, postgres, broker, locks, cache_server):
    page = run("git", "show", "2fe9b33:docs/install.md", cwd=TREE)
    code = dict(re.findall(r"<!-- (.+?) -->\n```python\n(.*?)```", page, re.DOTALL))
    env = {"BROKER_URL": broker.url, "LOCKS_URL": locks.url, "CACHE_URL": cache_server.url}
    path = tmp_path / "project"
    path.mkdir()
    python = from_wheel(tmp_path_factory)
    with HostProject(lab, python, path, postgres.create("a_shop"), **env) as project:
        project.run("-m", "django", "startproject", "shop", ".")
        top, end = code.pop("settings, at the top"), code.pop("settings, at the end")
        settings = (path / "shop/settings.py").read_text()
        code |= {
            "shop/settings.py": top + settings + _SETTINGS + end + _ANOTHER_DATABASE,
            "people/__init__.py": "",
            "people/models.py": _MODELS,
            "people/authentication.py": _AUTHENTICATION,
            "parcels/__init__.py": "",
        }
        for name, text in code.items():
            (path / name).unlink(missing_ok=True)
            project.append(name, text)
        yield project


@pytest.mark.timeout(240)
def test_a_new_project_accepts_works_retries_and_shows_the_admin(
    project: HostProject, lab: Lab
) -> None:
    """With users who have UUIDs as keys and no user names, its own authentication and addresses."""
    prepare = commands("makemigrations people", "migrate", "check")
    assert "site-packages/operations" in project.shell(f"{prepare}{_ANN}print(states)")
    port = lab.port()
    url = f"http://{HOST}:{port}"
    project.start("-m celery -A shop worker -c1 -lINFO", ready="ready.")
    beat = project.start("-m celery -A shop beat")
    project.start("manage.py dispatch")
    project.start(f"manage.py runserver --noreload {port}", url=url)
    with httpx.Client(base_url=url, timeout=60) as client:
        assert _sent_twice(client) == {"sent_to": "Jl. Merdeka 1"}
        _visit_admin(client)
    said = project.shell(_COMMANDS)
    assert re.search(rf"^sk_\S+\n1\t{ANN}\t.*\n\d+\topen\t.*\tboom\n", said, re.MULTILINE), said
    assert beat.is_running


def _sent_twice(client: httpx.Client) -> Any:
    """Send a request twice; return the result of its only operation."""
    headers = {"Idempotency-Key": "parcel-1", "X-Person": ANN, "X-Paid": "yes"}
    path, body = "/shop-api/v2/parcels", {"address": "Jl. Merdeka 1"}
    for missing in ("X-Person", "X-Paid"):
        refused = client.post(path, json=body, headers={**headers, missing: ""})
        assert refused.status_code == 403
    first, second = (client.post(path, json=body, headers=headers) for _ in range(2))
    assert first.status_code == 202, first.text
    assert second.headers["Idempotent-Replayed"] == "true"
    location = first.headers["Location"]
    assert location == f"/shop-api/v2/operations/{first.json()['id']}"
    assert second.headers["Location"] == location

    def ended() -> dict[str, Any]:
        answer: dict[str, Any] = client.get(location, headers=headers).json()
        return answer if answer["state"] == "done" else {}

    operation = wait_until(ended, timeout=30)
    assert operation["attempts"] == 2, json.dumps(operation)
    return operation["result"]


def _visit_admin(client: httpx.Client) -> None:
    login = "/backend/login/"
    client.get(login)
    form = {
        "username": ANN,
        "password": "only-here",
        "csrfmiddlewaretoken": client.cookies["csrftoken"],
    }
    assert client.post(login, data=form).status_code == 302
    for page in (
        *("", "operations/operation/", "operations/lettergroup/", "locks/", "live-numbers"),
        f"operations/lettergroup/{'a' * 64}/change/",
        f"operations/deadletter/?owner={ANN}",
        "operations/ownerquota/?q=ann",
    ):
        answer = client.get(f"/backend/{page}")
        assert answer.status_code == 200, page
    assert "parcels.send" in client.get("/backend/operations/operation/").text
    assert client.get("/static/operations/follow.js").status_code == 200
