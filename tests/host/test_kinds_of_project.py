"""Projects with other databases, routers and names than the example's. None needs the wheel."""

import shutil
import sys
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.host.installation import HostProject, commands

pytestmark = pytest.mark.slow

SQLITE = 'DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}'
NO_MIGRATIONS = 'for each in DATABASES.values(): each["TEST"] = {"MIGRATE": False}'
RECEIPT = """
class Receipt(models.Model):
    operation = models.ForeignKey("operations.Operation", models.SET_NULL, null=True)
"""
#: Everything in the schema that belongs to Sekali.
SCHEMA = """
from django.db import connection
def schema():
    with connection.cursor() as cursor:
        cursor.execute('''
            SELECT * FROM (
                SELECT indexname::text, indexdef FROM pg_indexes
                UNION SELECT relname, concat(relkind, reloptions) FROM pg_class
                UNION SELECT proname, prosrc FROM pg_proc
                UNION SELECT tgname, pg_get_triggerdef(oid) FROM pg_trigger
                UNION SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint
                UNION SELECT table_name, concat(column_name, data_type, is_nullable, column_default)
                FROM information_schema.columns
            ) AS all_objects (name, text) WHERE name ~ '^(operations|locks|parcels)_' ORDER BY 1, 2
        ''')
        return repr(cursor.fetchall())
"""


@pytest.fixture
def host(lab, postgres, broker, tmp_path):
    path = shutil.copytree(Path(__file__).parent / "project", tmp_path / "project")
    env = {"REDIS_URL": broker.url, "PYTHONPATH": str(TREE)}
    with HostProject(lab, sys.executable, path, postgres.create("host_kinds"), **env) as project:
        project.append("shop/settings.py", 'INSTALLED_APPS += ["operations", "locks", "parcels"]')
        yield project


def outcome(host, *arguments):
    done = host.attempt("manage.py", *arguments)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.release
def test_a_test_database_without_migrations_equals_a_migrated_one(host, postgres):
    host.append("parcels/models.py", "from django.db import models" + RECEIPT)
    host.append("schema.py", SCHEMA)
    migrate = commands("makemigrations people parcels -v0", "migrate -v0")
    migrated = host.shell(migrate + "from schema import schema; print(schema(), end='')")
    assert "operations_follow_failure" in migrated
    host.append(
        "parcels/tests.py",
        f"""
    def test_schema(self):
        from schema import schema
        self.assertEqual(schema(), {migrated!r})
""",
    )
    postgres.create("test_host_kinds")
    flags = ("--ds=shop.settings", "--nomigrations", "--reuse-db", "-p", "no:schemathesis")
    assert "2 passed" in host.run("-m", "pytest", *flags, "parcels/tests.py")
    host.append("shop/settings.py", NO_MIGRATIONS)
    host.manage("test", "parcels", "--noinput", "--keepdb")  # on the database that pytest has kept


ON_SQLITE = """
from decimal import Decimal
from django.contrib import admin
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.test import TransactionTestCase
from operations import testing
from operations.models import ApiToken, Operation
from parcels.models import Receipt
from parcels.operations import notify, send
from people.models import Person

class OnSqlite(TransactionTestCase):
    databases = "__all__"
    serialized_rollback = True

    def test_the_project_works(self):
        for alias in ("default", "archive"):
            Person.objects.using(alias).create(email="gone@shop.test").delete()
        Receipt.objects.create()
        assert Receipt.objects.select_related("operation").get().operation is None
        call_command("dumpdata")
        assert not admin.site.is_registered(Operation)

    def test_operations_say_what_they_need(self):
        owner = Person.objects.create(email="owner@shop.test")
        for use in (
            lambda: notify.enqueue("a"),
            lambda: notify.enqueue_many([{"key": "a"}]),
            lambda: send.using(owner=owner, key="a").enqueue(Decimal(1)),
            lambda: ApiToken.objects.create(user=owner),
            lambda: call_command("tokens", "issue", owner.email),
            testing.drain,
        ):
            with self.assertRaisesMessage(ImproperlyConfigured, "Sekali needs PostgreSQL"):
                use()
"""


@pytest.mark.release
def test_a_project_on_sqlite_migrates_and_passes_its_tests(host):
    host.append("shop/settings.py", SQLITE)
    host.append("parcels/models.py", "from django.db import models" + RECEIPT)
    host.append("on_sqlite.py", ON_SQLITE)
    host.shell(commands("makemigrations people parcels", "migrate"))
    host.manage("test", "on_sqlite")
    host.append("shop/settings.py", NO_MIGRATIONS)
    host.manage("test", "on_sqlite")


@pytest.mark.release
@pytest.mark.parametrize("command", ["sekali_worker", "dispatch", "check --deploy"])
def test_nothing_is_deployed_on_sqlite(host, command):
    host.append("shop/settings.py", SQLITE)
    code, said = outcome(host, *command.split())
    assert code == 1
    assert "(operations.E015) Sekali needs PostgreSQL" in said
    assert "Traceback" not in said


NAMESAKES = """
from django.conf import settings
from django.db import models

class Token(models.Model):
    user = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE, related_name="api_tokens")
"""
REGISTER_ALL = """
from django.apps import apps
from django.contrib import admin
admin.site.register([model for model in apps.get_models() if not admin.site.is_registered(model)])
"""
COMMAND = """
from django.core.management import BaseCommand
class Command(BaseCommand):
    def handle(self, **options):
        return "the project's own"
"""
WHOSE = """
from django.contrib import admin
from operations.models import Operation
from people.models import Person
print(Person.api_tokens.field.model.__name__, Person.sekali_api_tokens.field.model.__name__)
print(type(admin.site.get_model_admin(Operation)).__name__)
"""


def add_command(host, app, name):
    (host.path / app / "management").mkdir(exist_ok=True)
    host.append(f"{app}/management/commands/{name}.py", COMMAND)


def test_the_project_keeps_its_names(host):
    host.append("parcels/models.py", NAMESAKES)
    host.append("people/admin.py", REGISTER_ALL)
    add_command(host, "people", "settings")
    said = host.shell(WHOSE + commands("check --fail-level=WARNING", "settings"))
    assert said.split()[:3] == ["Token", "ApiToken", "OperationAdmin"]
    assert said.endswith("\nthe project's own\n")
    assert "SEKALI_CLAIM_TTL" in host.manage("sekali", "settings")

    add_command(host, "parcels", "doctor")
    host.append("psycopg2.py", "")
    code, said = outcome(host, "check")
    assert code == 0
    assert "(operations.W017) Sekali's command 'doctor' hides that of the app 'parcels'" in said
    assert "(operations.W016) psycopg2 is installed" in said


KEYED_VIEW = """
from decimal import Decimal
from django.contrib.auth.models import Group
from operations.api import idempotent
from parcels.operations import send

@idempotent(atomic=True)
@api_view(["POST"])
def order(request):
    Group.objects.create(name=f"order {uuid4()}")
    job = send.using(owner=request.user).enqueue(Decimal(1))
    return Response({"job": job.id}, request.data["status"])

urlpatterns += [path("order", order)]
"""
RESEND = """
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection
from rest_framework.test import APIClient
from operations import Handle
from operations.models import Operation, StoredResponse
from people.models import Person

def post(user, status):
    client = APIClient(headers={"Idempotency-Key": "1"})
    client.force_authenticate(user)
    response = client.post("/order", {"status": status}, format="json")
    connection.close()  # as a server does
    return response

ann, bob = (Person.objects.create(email=f"{name}@shop.test") for name in ("ann", "bob"))
for user in ann, bob:
    responses = _, first, repeat, _ = [post(user, status) for status in (503, 201, 201, 200)]
    assert [each.status_code for each in responses] == [503, 201, 201, 422], responses
    assert (repeat.content, repeat["Idempotent-Replayed"]) == (first.content, "true")
    Handle(first.data["job"]).cancel()
assert Group.objects.filter(name__startswith="order").count() == Operation.objects.count() == 2
call_command("erase_user", ann.email, reason="A letter.")
assert StoredResponse.objects.get().owner == str(bob.pk)
assert post(ann, 400).status_code == 400
assert StoredResponse.objects.count() == 2  # the view has written before its 400
"""
WITHOUT_REDIS = 'del CACHES, CELERY_RESULT_BACKEND; CELERY_BROKER_URL = "memory://"'
BINDING_AND_POOL = """
DATABASES["default"]["OPTIONS"] = {"server_side_binding": True, "pool": {"min_size": 1}}
DATABASES["default"]["ATOMIC_REQUESTS"] = False
"""


@pytest.mark.in_ci("no_redis")
@pytest.mark.parametrize("set_up", [WITHOUT_REDIS, BINDING_AND_POOL], ids=["no_redis", "pool"])
def test_an_idempotent_view_serves_and_erases_users_whose_primary_key_is_a_uuid(host, set_up):
    if set_up == WITHOUT_REDIS:
        host.env["REDIS_URL"] = ""
    host.append("shop/settings.py", set_up)
    host.append("shop/urls.py", KEYED_VIEW)
    host.append("resend.py", RESEND)
    host.shell(commands("makemigrations people -v0", "migrate -v0") + "import resend")


@pytest.mark.release
def test_a_project_without_djangos_groups_needs_no_migrations(host):
    (host.path / "club").mkdir()
    host.append("club/__init__.py", "")
    host.append(
        "club/models.py",
        "from django.contrib.auth.base_user import AbstractBaseUser\n"
        "class Member(AbstractBaseUser): USERNAME_FIELD = 'id'",
    )
    host.append(
        "shop/settings.py",
        "INSTALLED_APPS = ['django.contrib.contenttypes', 'operations', 'locks', 'club']\n"
        "MIGRATION_MODULES = dict.fromkeys(['contenttypes', 'operations', 'locks', 'club'])\n"
        "AUTH_USER_MODEL = 'club.Member'",
    )
    host.append("schema.py", SCHEMA)
    migrate = commands("migrate --run-syncdb --skip-checks -v0")
    schema = host.shell(migrate + "from schema import schema; print(schema())")
    assert "operations_follow_failure" in schema
