"""The manual's tenant recipe, with django-tenants and a real worker."""

import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, read
from tests.host.installation import commands

pytestmark = pytest.mark.slow

SETTINGS = """
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": "mysite"}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "clients", *INSTALLED_APPS, "operations", "locks"]
TENANT_APPS = ["shop"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
TENANT_MODEL, TENANT_DOMAIN_MODEL = "clients.Client", "clients.Domain"
MIDDLEWARE.insert(0, "django_tenants.middleware.main.TenantMainMiddleware")
ALLOWED_HOSTS = ["*"]
TASKS = {"default": {"BACKEND": "operations.django_tasks.Backend"}}
SEKALI_REDIS_URL = "redis://localhost:6379/0"
SEKALI_UNDO_TIME = 0.1
"""
FILES = {
    "clients/__init__.py": "",
    "clients/models.py": """
from django_tenants.models import DomainMixin, TenantMixin

class Client(TenantMixin): pass
class Domain(DomainMixin): pass
""",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models

class Customer(models.Model):
    name = models.TextField()

class Note(models.Model):
    text = models.TextField()
""",
    "shop/operations.py": """
from django.db import connection, transaction
from django_tasks import task
from operations import Refused, operation
from shop.models import Customer, Note

def note(what, customer):
    Note.objects.create(text=f"{what} {customer.name}")

@operation
def stray():
    connection.set_schema("b")

@operation
def greet(customer: Customer, what: str):
    note(what, customer)
    transaction.on_commit(lambda: note(f"{what}-hook", customer))

@operation
async def later(customer: Customer):
    await Note.objects.acreate(text=f"async {customer.name}")

@operation(atomic=False)
def flow(claim, customer: Customer):
    claim.step("first", note, "step", customer)
    claim.map("children", greet, [{"customer": customer, "what": "child"}])
    note("resumed", customer)

@operation(on_failure=lambda customer, error: note(error["code"], customer))
def refuse(customer: Customer):
    raise Refused("refused")

@operation(max_retries=0)
def flaky(customer: Customer, what: str):
    assert Note.objects.filter(text=f"code {customer.name}").exists()
    note(what, customer)

@task
def plain():
    note("task", Customer.objects.get())
""",
    "mysite/urls.py": """
from operations.api import SubmitView
from shop.operations import greet

urlpatterns += [path("greet", SubmitView.as_view(kind=greet))]
""",
}
#: A tenant's migration walks through those of all apps, so the second one only gets the tables.
TENANTS = """
from django.db import connection
from django_tenants.utils import schema_context

first, second = Client(schema_name="a"), Client(schema_name="b")
second.auto_create_schema = False
for tenant in (first, second):
    tenant.save(verbosity=0)
    Domain.objects.create(domain=f"{tenant.schema_name}.test", tenant=tenant)
connection.cursor().execute("CREATE SCHEMA b")
with schema_context("b"), connection.schema_editor() as editor:
    editor.create_model(Customer)
    editor.create_model(Note)
"""
MIGRATED_TENANTS = """
for name in "ab":
    tenant = Client(schema_name=name)
    tenant.save(verbosity=0)
    Domain.objects.create(domain=f"{name}.test", tenant=tenant)
"""
SESSION = """
import time
from contextlib import suppress
from io import StringIO
from django import test
from django.core.management import call_command
from django_tenants.utils import schema_context
from operations import OperationFailed
from shop.operations import *

OPEN = ["pending", "running", "dead"]
browser = test.Client()
browser.force_login(User.objects.create_user("user"))
for name in "ab":
    with schema_context(name):
        customer = Customer.objects.create(pk=1, name=name)
        for what in ("replayed", "mistyped"):
            with suppress(OperationFailed):
                flaky.enqueue(customer, what).wait(60)
        stray.enqueue().wait(60)
        greet.using(key="same").enqueue(customer, "code").wait(60)
        for each in (later, flow, refuse):
            each.enqueue(customer)
        plain.enqueue()
        response = browser.post(
            "/greet", {"customer": 1, "what": "rest"}, "application/json",
            headers={"Host": f"{name}.test", "Idempotency-Key": "also-the-same"},
        )
        assert response.status_code == 202, response.content
for letter in DeadLetter.objects.filter(kind=flaky.kind.name):
    edit = ["--set", "what=edited"] if letter.operation.payload["what"] == "mistyped" else []
    call_command(
        "sekali", "dead-letters", *(["edit"] if edit else ["replay"]), letter.pk, *edit,
        "--reason", "a test", stdout=StringIO(),
    )
deadline = time.monotonic() + 120
while Operation.objects.filter(state__in=OPEN).exists() and time.monotonic() < deadline:
    time.sleep(0.1)
stray.enqueue().wait(60)  # the only worker process has run its hooks
for name in "ab":
    with schema_context(name):
        print(*sorted(Note.objects.values_list("text", flat=True)), sep="\\n")
"""
NOTES = """
async child child-hook code code-hook edited refused replayed rest rest-hook resumed step task
"""
RENAMING = """
import os, signal
from locks.cache import cached
from shop.models import Customer

@cached(ttl=900)
def name_of(pk):
    return Customer.objects.get(pk=pk).name

def rename(pk: int, name: str):
    if Customer.objects.get(pk=pk).name == name:  # a second attempt must not invalidate
        signal.pause()
    Customer.objects.filter(pk=pk).update(name=name)
    if name == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
"""
AS_OPERATION = """
start = operation(atomic=False, invalidates=[name_of.on(pk="{pk}")])(rename).enqueue
"""
SET_UP = """
import os, django
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
"""
AS_TASK = """
from celery import Celery
from django.conf import settings
from operations import Handle
from operations.celery import make_durable

app = Celery("renaming", broker=settings.SEKALI_REDIS_URL)
make_durable(app)
task = app.task(sekali={"rerun_lost": True, "invalidates": [name_of.on(pk="{pk}")]})(rename)

def start(*args):
    return Handle(task.delay(*args).id)
"""
RENAMES = """
import time
from django_tenants.utils import schema_context

def names():
    return [schema_context(tenant)(name_of)(1) for tenant in "ab"]

for tenant in "ab":
    with schema_context(tenant):
        Customer.objects.create(pk=1, name=tenant)
print(*names())
with schema_context("b"):
    Customer.objects.update(name="reloaded")
with schema_context("a"):
    start(1, "renamed").wait(120)
print(*names())
with schema_context("b"):
    Customer.objects.update(name="again")
with schema_context("a"):
    start(1, "killed")
deadline = time.monotonic() + 120
while names()[1] == "reloaded" and time.monotonic() < deadline:
    time.sleep(0.1)
print(*names())
"""


def install(lab, directory, tenants, settings=""):
    """A migrated project. ``tenants`` is the code that makes two of them."""
    lab.postgres.start()
    project = new_project(lab, directory, lab.postgres.create("tenants"))
    project.run("-m", "django", "startproject", "mysite", ".")
    project.append("mysite/settings.py", on_test_servers(SETTINGS + settings, project))
    section = read("topics/tenants").split("## Carry the tenant")[1].split("\n## ")[0]
    recipe = [(file, code) for _, file, code in blocks(section)]
    for file, code in [*FILES.items(), *recipe]:
        project.append(file, code)
    project.shell(commands("makemigrations clients shop", "migrate_schemas --shared") + tenants)
    return project


def expect_own_rows(project):
    project.start("manage.py sekali_worker --concurrency 1", ready="ready")
    notes = project.shell(SESSION).splitlines()
    assert notes == [f"{what} {name}" for name in "ab" for what in NOTES.split()]


@pytest.fixture(scope="module")
def migrated(lab, tmp_path_factory):
    """A project with two tenants. Tests copy its database."""
    project = install(lab, tmp_path_factory.mktemp("tenants"), TENANTS)
    lab.postgres.create("tenants_migrated", "tenants")
    return project


@pytest.mark.in_ci("True")
@pytest.mark.parametrize("limit_set_calls", [False, True])
def test_each_tenant_gets_its_own_rows(migrated, postgres, broker, limit_set_calls):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        project.append("mysite/settings.py", f"TENANT_LIMIT_SET_CALLS = {limit_set_calls}")
        expect_own_rows(project)


@pytest.mark.release
@pytest.mark.parametrize(
    ("module", "code", "worker"),
    [
        pytest.param(
            "shop.operations",
            RENAMING + AS_OPERATION,
            "manage.py sekali_worker -c 1",
            id="operation",
        ),
        pytest.param(
            "renaming",
            SET_UP + RENAMING + AS_TASK,
            "-m celery -A renaming worker -c 1 -l info --without-mingle",
            id="task",
        ),
    ],
)
def test_a_cached_value_is_invalidated_for_all_tenants_even_after_a_kill(
    migrated, postgres, broker, module, code, worker
):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        project.append(module.replace(".", "/") + ".py", code)
        project.start(worker, ready="ready")
        printed = project.shell(f"from {module} import name_of, start{RENAMES}")
        assert printed.splitlines() == ["a b", "renamed reloaded", "killed again"]


@pytest.mark.release
@pytest.mark.parametrize("limit_set_calls", [False, True])
def test_each_tenant_is_migrated_with_either_setting(lab, broker, tmp_path, limit_set_calls):
    settings = f"TENANT_LIMIT_SET_CALLS = {limit_set_calls}"
    with install(lab, tmp_path, MIGRATED_TENANTS, settings) as project:
        expect_own_rows(project)


def test_migrate_stops_if_the_apps_are_not_shared(migrated, postgres):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        project.append("unshared.py", "from mysite.settings import *\ndel SHARED_APPS[-2:]")
        done = project.attempt("manage.py", "migrate", "--settings", "unshared")
    assert done.returncode == 1
    assert "operations.E036" in done.stderr


BY_SCHEMA = """
from datetime import timedelta
from django.test import override_settings
from django_tenants.utils import schema_context
from operations.api.operation_views import OperationList
from operations.http import tokens
from operations.models import IdempotencyRecord
from rest_framework.test import APIRequestFactory, force_authenticate
from shop.operations import stray

__name__ = "shop.views"  # @idempotent refuses a view of Django's own modules, such as the shell
SCHEMAS = "public", "a", "b"
user = User.objects.create_user("user")

def in_each(function):
    return [schema_context(name)(function)() for name in SCHEMAS]

def count_listed():
    request = APIRequestFactory().get("/")
    force_authenticate(request, user)
    return len(OperationList.as_view()(request).data["results"])

def show_tokens():
    valid = (in_each(lambda: int(bool(tokens.find(token)))) for token in issued)
    print(*("".join(map(str, each)) for each in valid))

issued = in_each(lambda: tokens.issue(user, "name", timedelta(1)))[:2]
issued.append(tokens.issue(user, "unknown", timedelta(1)))
ApiToken.objects.filter(name="unknown").update(tenant=None)
show_tokens()
with override_settings(SEKALI_MIDDLEWARE=[]):
    first, again = (in_each(lambda: stray.using(key="k").enqueue().id) for _ in range(2))
    with_scope = stray.using(key="k", scope="a").enqueue().id
    found = in_each(lambda: stray.find("k").id)
    print(len(set(first)), first == again == found, with_scope == first[1])
    old = stray.using(key="old").enqueue().id
    IdempotencyRecord.objects.filter(key="old").update(former_scopes=None)
    sweep = lambda key: stray.using(key=key, scope="a").enqueue().id
    print(sweep("old") == old, stray.using(key="new").enqueue().id == sweep("new"))
    plain = in_each(lambda: stray.enqueue().id)
    print(*{Operation.objects.get(pk=id).scope or "-" for id in plain})
    schema_context("a")(lambda: stray.using(owner=user).enqueue())()
    print(*in_each(count_listed))
    Operation.objects.update(client=None)
    print(*in_each(count_listed))
    Operation.objects.update(scope="")
    print(*in_each(count_listed))
    show_tokens()
    with override_settings(TENANT_APPS=["django.contrib.auth", "shop"]):
        print(*in_each(count_listed))
        show_tokens()
"""


def test_a_schema_separates_keys_calls_and_tokens(migrated, postgres, broker):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        lines = project.shell(BY_SCHEMA).splitlines()
    assert lines == [
        "111 010 111",  # where the tokens of the public schema, of "a" and of 0.17.0 are valid
        "3 True True",  # each schema has its own keys, which scope= can name
        "True False",  # scope= finds a key without a scope only if 0.17.0 has stored that key
        "-",  # a plain call gets no scope, so it can be sent in an outage
        "0 1 0",  # only "a" lists its call,
        "0 1 0",  # also if 0.17.0 has stored it with that scope
        "1 1 1",  # the schema of a call that 0.17.0 has stored without a scope is unknown
        "111 010 111",
        "1 0 0",  # with a table of users for each tenant
        "100 010 000",
    ]


SIGN_UP = """
from django.db import connection, transaction
from django_tenants.utils import schema_context

with transaction.atomic():
    Client(schema_name="c").save(verbosity=0)
    with schema_context("c"), connection.cursor() as cursor:
        cursor.execute("SHOW lock_timeout")
        print(*cursor.fetchone(), Customer.objects.create(name="first").name)
"""


@pytest.mark.release
def test_a_tenant_is_created_in_a_transaction_which_keeps_its_lock_timeout(migrated, postgres):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        assert project.shell(SIGN_UP).split() == ["0", "first"]


MERGING = """
from celery import Celery
from django.conf import settings
from django.test import override_settings
from django_tenants.utils import schema_context
from operations import operation
from operations.celery import make_durable

app = Celery("merging", broker=settings.SEKALI_REDIS_URL)
make_durable(app)

def reindex(pk: int): ...

task = app.task(name="reindex", sekali={"unique": "{pk}"})(reindex)
for start in task.delay, operation("shop.reindex", unique="{pk}")(reindex).enqueue:
    with override_settings(SEKALI_MIDDLEWARE=[]):
        print(len({schema_context(tenant)(start)(7).id for tenant in "abab"}))
"""


def test_unique_calls_without_a_scope_merge_only_within_their_tenant(migrated, postgres, broker):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        assert project.shell(MERGING).split() == ["2", "2"]


OWN_USERS = """
import json
from datetime import timedelta
from io import StringIO
from django.core.management import call_command
from django.test import override_settings
from django_tenants.utils import schema_context
from operations.api import idempotent
from operations.http import rate_limits, tokens
from operations.models import IdempotencyRecord
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework.test import APIRequestFactory, force_authenticate
from shop.operations import stray

__name__ = "shop.views"  # @idempotent refuses a view of Django's own modules, such as the shell
SCHEMAS = "public", "a", "b"
user = User.objects.create_user("user")

@idempotent(atomic=True)
@api_view(["POST"])
def view(request):
    return Response()

def in_each(function):
    return [schema_context(name)(function)() for name in SCHEMAS]

def store():
    stray.using(owner=user, key="k").enqueue().cancel()
    tokens.issue(user, "name", timedelta(1))
    request = APIRequestFactory().post("/", HTTP_IDEMPOTENCY_KEY="k")
    force_authenticate(request, user)
    view(request)

def exported():
    call_command("export_user", "user", stdout=(out := StringIO()))
    data = json.loads(out.getvalue())
    return "".join(str(len(data[topic])) for topic in ("operations", "requests", "tokens"))

def show(kind):
    print(*in_each(exported))
    with override_settings(SEKALI_RATE_LIMIT=1):
        print(*in_each(lambda: rate_limits.count_write(user.pk, kind) is None))

in_each(store)
show("shared")
with override_settings(TENANT_APPS=["django.contrib.auth", "shop"]):
    show("own")
    with schema_context("a"):
        call_command("erase_user", "user", reason="Asked", stdout=StringIO())
    print(*(each[1:] for each in in_each(exported)))
    print(*sorted(IdempotencyRecord.objects.values_list("operation__scope", flat=True)))
"""


def test_a_users_id_names_another_person_in_each_table_of_users(migrated, postgres, broker):
    postgres.create("tenants", "tenants_migrated")
    with migrated as project:
        lines = project.shell(OWN_USERS).splitlines()
    assert lines == [
        "333 333 333",  # a shared user's export has her calls, requests and tokens of all tenants
        "True False False",  # and she has one rate limit
        "111 111 111",
        "True True True",
        "11 00 11",  # the erasure in "a" leaves the other tenants' requests, tokens
        "b public",  # and keys
    ]
