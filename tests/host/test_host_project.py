"""A project with its own Celery, cache, users and tests, before and after the install."""

import functools
import json
import os
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from deploy.local.ports import HOST
from tests.host.installation import (
    HostProject,
    commands,
    empty_environment,
    from_wheel,
    git_url,
    install,
    wheel,
)
from tests.host.package_metadata import EXTRAS, OPTIONAL, PROJECT
from tests.lab.receiver import receiver
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

#: More arguments of the installer. Only what is named there counts as direct.
VERSIONS = {
    "oldest": ["--resolution=lowest-direct", *PROJECT["dependencies"]],
    "newest": ["--refresh"],
}
SERVERS = {
    "gunicorn": "-m gunicorn shop.wsgi --bind 127.0.0.1:{port}",
    "runserver": "manage.py runserver --noreload {port}",
    "uvicorn": "-m uvicorn shop.asgi:application --port {port}",
}
#: The first two have the locked versions.
ENVIRONMENTS = ("locked", "replica", "oldest", "newest")
#: With this, the project's TestCase also fails on any query that reaches the replica.
REPLICA_SETTINGS = """
DATABASES["default"] |= {"OPTIONS": {"server_side_binding": True}, "TEST": {"MIGRATE": False}}
DATABASES["replica"] = {
    **DATABASES["default"], "ATOMIC_REQUESTS": False, "TEST": {"MIRROR": "default"}
}
DATABASE_ROUTERS = ["shop.routers.Replica"]
"""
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
assert operator.parcels == 1, operator.parcels
call_command("export_user", operator.email)
call_command("sekali", "tasks", "pause", "parcels.send", "--by", operator.email, "--reason=a test")
operator.delete()
assert AuditEntry.objects.get().reason == "a test"
"""
OPERATING = """
import time
from decimal import Decimal
from django.apps import apps
from django.core.management import call_command
from django.db import connections, router
from operations import testing
from operations.operators.bulk_actions.progress import advance_runs
from operations.store.housekeeping.prune import prune
from operations.models import DeadLetter, Operation, ReplayRun
from parcels.operations import send
from people.models import Person

def refuse(execute, sql, *rest):
    raise AssertionError(f"The replica was asked: {sql}")

assert router.db_for_read(Operation) == "replica"
connections["replica"].execute_wrappers.append(refuse)
ann = Person.objects.create(email="ann@shop.test", is_superuser=True)
send.using(owner=ann).enqueue(Decimal(0))
testing.drain(raise_errors=False)
assert DeadLetter.objects.get().operation.history.count() == 1
by = ("--by", ann.email, "--reason", "a test")
for action, state in (("replay", "replayed"), ("discard", "discarded")):
    letter = DeadLetter.objects.get(state="open")
    call_command("sekali", "dead-letters", action, "--task", "parcels.send", *by)
    while ReplayRun.objects.filter(finished_at=None).exists():
        advance_runs()
        testing.drain(raise_errors=False)
        time.sleep(0.05)
    letter.refresh_from_db()
    assert letter.state == state, letter.state
call_command("tokens", "issue", ann.email)
assert ann.api_tokens.count() == ann.sekali_api_tokens.count() == 1
assert Person.objects.using("default").get(api_tokens__revoked_at=None) == ann
call_command("export_user", ann.email)
for _ in range(2):
    prune()
for app in ("operations", "locks"):
    for model in apps.get_app_config(app).get_models():
        model.objects.exists(), model._base_manager.exists()
"""
EXTRAS_SETTINGS = """
import sentry_sdk
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export

TASKS = {"default": {"BACKEND": "operations.django_tasks.Backend"}}
sentry_sdk.init(traces_sample_rate=1)
trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter()))
"""
TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def double(number):
    return 2 * number
"""
JOBS = """
import time
from parcels.operations import notify
from parcels.tasks import double

assert notify.enqueue("a-job").wait(timeout=60)
result = double.enqueue(21)
while not result.is_finished:
    time.sleep(0.1)
    result.refresh()
assert result.return_value == 42
"""


@pytest.fixture(scope="module")
def installed(lab, tmp_path_factory):
    """Installs Sekali into the project and migrates, once for each environment."""

    @functools.cache
    def make(name):
        directory, source = tmp_path_factory.mktemp(name), None
        if name in VERSIONS:
            python = empty_environment(directory / "environment")
            source = git_url(directory) if name == "newest" else wheel(tmp_path_factory).as_uri()
            install(python, f"sekali @ {source}", *VERSIONS[name])
        else:
            python = from_wheel(tmp_path_factory)
        path = shutil.copytree(Path(__file__).parent / "project", directory / "project")
        env = {"REDIS_URL": lab.broker.url, "CACHE_URL": "locmem://"}
        host = HostProject(lab, python, path, lab.postgres.create("host"), **env)
        if name == "replica":
            host.append("shop/settings.py", REPLICA_SETTINGS)
        before = host.shell(commands("makemigrations people -v0") + "import snapshot")

        host.append("shop/settings.py", 'INSTALLED_APPS += ["operations", "locks", "parcels"]')
        host.append("shop/urls.py", "from django.urls import include")
        host.append("shop/urls.py", 'urlpatterns += [path("api/", include("parcels.urls"))]')
        host.shell(commands("check --fail-level=WARNING", "migrate", "makemigrations --check"))
        template = f"host_{name}"
        lab.postgres.create(template, "host")
        return SimpleNamespace(
            python=python, source=source, path=path, env=env, template=template, before=before
        )

    return make


@pytest.fixture
def original(name, installed, postgres, broker):
    return installed(name)


@pytest.fixture
def host(original, lab, postgres, tmp_path):
    """A copy of the migrated project."""
    path = shutil.copytree(original.path, tmp_path / "project")
    database = postgres.create("host", original.template)
    with HostProject(lab, original.python, path, database, **original.env) as project:
        yield project


@pytest.mark.in_ci("newest-uvicorn")
@pytest.mark.parametrize(
    ("name", "server"), [(name, server) for name in ENVIRONMENTS for server in SERVERS]
)
def test_the_install_changes_nothing_and_operations_run(
    name, server, host, original, lab, postgres
):
    if name in VERSIONS and server != "runserver":
        install(host.python, server)
    after = host.shell("import snapshot" + OPERATOR)
    assert json.loads(after) == json.loads(original.before)

    sekali = host.start("manage.py sekali_worker --concurrency 1", ready="ready.")
    host.start(HOST_WORKER, ready="ready.")
    # The replica's settings ask for a test database without migrations.
    postgres.create("test_host", "" if name == "replica" else original.template)
    host.manage("test", "--noinput", "--keepdb")
    port = lab.port()
    url = f"http://{HOST}:{port}"
    host.start(SERVERS[server].format(port=port), url=url)
    with httpx.Client(base_url=url, timeout=PATIENCE) as client:
        use_the_api(client, key="order")
        visit_the_admin(client)
    assert "parcels.send" in host.shell(AT_THE_END)
    assert sekali.terminate() == 0


@pytest.mark.release
@pytest.mark.parametrize("name", ["replica"])
def test_operating_with_a_replica_router_and_server_side_binding(host):
    host.shell(OPERATING)


def test_every_extra_declares_its_oldest_version():
    assert [requirement for requirement in OPTIONAL if ">=" not in requirement] == []


@pytest.mark.release
@pytest.mark.parametrize("name", VERSIONS)
def test_a_post_and_a_job_reach_every_extra(name, host, original, lab, tmp_path):
    # A copy of the environment brings the bytecode along.
    environment = tmp_path / "environment"
    shutil.copytree(original.python.parents[1], environment, symlinks=True, copy_function=os.link)
    host.python = environment / "bin" / "python"
    everything = f"sekali[{','.join(EXTRAS)}] @ {original.source}"
    install(host.python, everything, *VERSIONS[name], *OPTIONAL)
    host.append("shop/settings.py", EXTRAS_SETTINGS)
    host.append("parcels/tasks.py", TASKS)
    with receiver(lab.port()) as received, host:
        host.env |= {"FLOWER_BASIC_AUTH": "ops:secret", **received.env}
        host.shell(OPERATOR)
        api, flower = lab.port(), lab.port()
        host.start("manage.py sekali_worker --concurrency 1")
        host.start(f"manage.py runserver --noreload {api}", url=f"http://{HOST}:{api}")
        host.start(
            f"manage.py sekali_flower --port {flower}", url=f"http://{HOST}:{flower}/healthcheck"
        )
        with httpx.Client(base_url=f"http://{HOST}:{api}", timeout=PATIENCE) as client:
            use_the_api(client, key="order")
        host.shell(JOBS)

        page = f"http://{HOST}:{flower}/tasks"
        assert httpx.get(page, timeout=PATIENCE).status_code == 401
        assert httpx.get(page, auth=("ops", "secret"), timeout=PATIENCE).status_code == 200

        names = {"POST api/parcels", "parcels.send", "parcels.operations.notify"}
        wait_until(lambda: names <= {span.name for span in received.spans()})
        wait_until(lambda: names <= spans_in_sentry(received))
        wait_until(lambda: received.sentry_items("event"))
        (error,) = received.sentry_items("event")
        assert (error["tags"]["kind"], len(error["fingerprint"])) == ("parcels.send", 1)
        assert "It has no price." in json.dumps(error["exception"])
        assert not any("reporting_failed" in process.output() for process in host.started)


def spans_in_sentry(received):
    """Their names. Version 2 sends them inside transactions."""
    transactions = received.sentry_items("transaction")
    return {
        *(span["name"] for span in received.sentry_spans()),
        *(sent["transaction"] for sent in transactions),
        *(span["description"] for sent in transactions for span in sent["spans"]),
    }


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
