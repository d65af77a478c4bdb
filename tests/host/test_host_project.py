"""A project with its own Celery, cache, users and tests, before and after the install."""

import json
import re
import shutil
from pathlib import Path

import httpx
import pytest

from deploy.local import TREE
from deploy.local.ports import HOST
from deploy.local.servers.conda_forge import ensure_installed
from tests.host.installation import Project, from_git, from_wheel
from tests.lab.services import ROLE
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

ENVIRONMENTS = {
    "replica": from_wheel,  # with the locked versions
    "oldest": lambda directory: from_git(
        directory,
        python("3.11"),
        ["Django==5.2.*", "celery==5.6.0", "kombu==5.6.0", "redis==4.5.2"],
    ),
    "newest": lambda directory: from_git(directory, python("3.14"), ["Django==6.1.*"]),
}
#: With this, the project's TestCase also fails on any query that reaches the replica.
REPLICA_SETTINGS = """
DATABASES["default"] |= {"OPTIONS": {"server_side_binding": True}, "TEST": {"MIGRATE": False}}
DATABASES["replica"] = {
    **DATABASES["default"], "ATOMIC_REQUESTS": False, "TEST": {"MIRROR": "default"}
}
DATABASE_ROUTERS = ["shop.routers.Replica"]
"""
SERVERS = (
    "manage.py runserver --noreload {port}",
    "-m gunicorn shop.wsgi --bind 127.0.0.1:{port}",
    "-m uvicorn shop.asgi:application --port {port}",
)
HOST_WORKER = "-m celery -A shop worker --pool=threads -n host@here -l INFO --without-mingle"
OPERATOR = """
from django.contrib.auth.hashers import make_password
from people.models import Person
Person.objects.create(
    email="ops@shop.test", password=make_password("secret"), is_staff=True, is_superuser=True
)
"""
AT_THE_END = """
from django.core.cache import cache
from django.core.management import call_command
from operations.models import AuditEntry
from parcels.operations import notify
from people.models import Person
from shop import app

app.AsyncResult(notify.enqueue("from-a-handler").wait(timeout=60)).get(60)
assert cache.get("from-a-handler") == "host@here"
operator = Person.objects.get()
assert operator.parcels == 3, operator.parcels
call_command("export_user", operator.email)
call_command("kinds", "pause", "parcels.send", "--by", operator.email, "--reason", "a test")
operator.delete()
assert AuditEntry.objects.get().reason == "a test"
"""


def python(version):
    prefix = TREE / ".local" / f"python{version.replace('.', '')}"
    ensure_installed(prefix, [f"python {version}.*", "python-gil"])
    return prefix / "bin" / "python"


@pytest.fixture(params=ENVIRONMENTS)
def host(request, lab, postgres, broker, tmp_path):
    interpreter = ENVIRONMENTS[request.param](tmp_path)
    path = shutil.copytree(Path(__file__).parent / "project", tmp_path / "project")
    database = postgres.create(f"host_{request.param}")
    with (
        Project(
            lab, interpreter, path, database, REDIS_URL=broker.url, CACHE_URL="locmem://"
        ) as project,
        postgres.connect() as admin,
    ):
        if request.param == "replica":
            project.append("shop/settings.py", REPLICA_SETTINGS)
        admin.execute(f"ALTER ROLE {ROLE} CREATEDB")  # for the host's test runner
        yield project
        admin.execute(f"ALTER ROLE {ROLE} NOCREATEDB")


def test_the_install_changes_nothing_and_operations_run(host, lab):
    host.manage("makemigrations", "people")
    worker = host.start(HOST_WORKER, ready="ready.")
    host.manage("test", "people", "--noinput")
    before = json.loads(host.shell("import snapshot"))
    worker.discard()

    host.append("shop/settings.py", 'INSTALLED_APPS += ["operations", "locks", "parcels"]')
    host.manage("check", "--fail-level=WARNING")
    host.append("shop/urls.py", "from django.urls import include")
    host.append("shop/urls.py", 'urlpatterns += [path("api/", include("parcels.urls"))]')
    host.manage("migrate")
    host.manage("makemigrations", "--check")
    assert json.loads(host.shell("import snapshot")) == before

    sekali = host.start("manage.py sekali_worker --concurrency 1")
    host.start(HOST_WORKER, ready="ready.")
    host.manage("test", "--noinput")
    host.shell(OPERATOR)
    for server in SERVERS:
        port = lab.port()
        url = f"http://{HOST}:{port}"
        host.start(server.format(port=port), url=url)
        with httpx.Client(base_url=url, timeout=60) as client:
            use_the_api(client, key=str(port))
            visit_the_admin(client)
    assert "parcels.send" in host.shell(AT_THE_END)
    assert sekali.terminate() == 0


def use_the_api(client, key):
    def post(price, key):
        headers = {"Idempotency-Key": key, "X-CSRFToken": client.cookies["csrftoken"]}
        return client.post("/api/parcels", json={"price": price}, headers=headers)

    def ended(accepted):
        operation = client.get(accepted.headers["Location"]).json()
        return operation["state"] not in ("pending", "running") and operation

    client.get("/backend/login/")
    assert post("1.25", key).status_code in (401, 403)
    form = {
        "username": "ops@shop.test",
        "password": "secret",
        "csrfmiddlewaretoken": client.cookies["csrftoken"],
    }
    assert client.post("/backend/login/", data=form).status_code == 302
    for price, status in (("much", 400), ("1" * 70_000, 413)):
        refused = post(price, key)
        assert (refused.status_code, refused.headers["Content-Type"]) == (
            status,
            "application/problem+json",
        )
    first, again, free = post("1.25", key), post("1.25", key), post("0", f"free-{key}")
    assert first.status_code == 202, first.text
    assert again.headers["Location"] == f"/api/operations/{first.json()['id']}"
    operation = wait_until(lambda: ended(first))
    assert (operation["state"], operation["attempts"], operation["result"]) == ("done", 2, "2.50")
    assert wait_until(lambda: ended(free))["state"] == "dead"


def visit_the_admin(client):
    index = client.get("/backend/")
    assert "Content-Security-Policy" not in index.headers
    pages = set(re.findall(r'href="(/backend/(?:operations|locks)/[^"]*)"', index.text))
    assert "/backend/operations/operation/" in pages
    for page in (*pages, "/backend/operations/overview/runbook/backlog.md"):
        assert client.get(page, follow_redirects=True).status_code == 200, page
