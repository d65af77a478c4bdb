"""Each row of "Use only a part" on the page of installation, in a project of its own."""

from contextlib import contextmanager

import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, read
from tests.docs.reader import Reader
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "mysite"}}
INSTALLED_APPS += ["shop"]
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "redis://localhost:6379/0"
SEKALI_PRUNE_INTERVAL = 1
"""


@contextmanager
def readmes_project(lab, directory, database, change, files):
    """The README's settings and application without ``make_durable()``, after ``change()``."""
    project = new_project(lab, directory, database)
    with Reader(project) as reader:
        reader.run_command("django-admin startproject mysite .")
        for _, file, code in blocks(read("../README")):
            if file in ("mysite/settings.py", "mysite/celery.py"):
                lines = [change(line) for line in code.splitlines() if "make_durable" not in line]
                project.append(file, on_test_servers("\n".join(lines), project))
        project.append("mysite/settings.py", on_test_servers(SETTINGS, project))
        project.append("mysite/__init__.py", "from mysite.celery import app")
        project.append("shop/__init__.py", "")
        for name, code in files.items():
            project.append(name, code)
        project.env |= {"C_FORCE_ROOT": "1"}
        reader.run_command("python manage.py migrate")
        reader.run_command("python manage.py check --fail-level WARNING")
        yield reader


LEASED_TASKS = """
from celery import shared_task

from locks import LeaseHeld, LeaseUnavailable, leased

@shared_task
@leased("report", ttl=30)
def impatient(): ...

@shared_task(autoretry_for=(LeaseHeld, LeaseUnavailable), default_retry_delay=0.1, max_retries=None)
@leased("report", ttl=30)
def patient():
    return "built"
"""
USE_LOCKS = """
import sys, time
from django.core.management import get_commands
from django.db import connection, transaction
from locks import Lease
from locks.cache import cached, invalidation_records
from locks.models import InvalidationRecord
from shop.tasks import impatient, patient

names = connection.introspection.table_names()
tables = [name for name in names if name[:4] not in ("auth", "djan")]
print(*tables)  # locks_fence_block locks_invalidation locks_lease locks_waiter
print("doctor" in get_commands())  # False

with Lease("report", ttl=30):
    print(type(impatient.delay().get(timeout=1, propagate=False)).__name__)  # LeaseHeld
    waiting = patient.delay()
    while waiting.state != "RETRY":
        time.sleep(0.05)
print(waiting.get(timeout=1))  # built

prices = [1]
@cached(ttl=600, name="price")
def price():
    return prices[-1]

price()
prices.append(2)
print(price())  # 1
with transaction.atomic():
    price.invalidate()
print(price())  # 2
print(InvalidationRecord.objects.count())  # 1
InvalidationRecord.objects.update(due_at="2020-01-01T00:00Z")
invalidation_records.apply_due()
print(InvalidationRecord.objects.count())  # 0
print("operations" in sys.modules)  # False
"""


def test_locks_alone_has_two_tables_and_serves_a_plain_worker(lab, postgres, broker, tmp_path):
    def only_locks(line):
        return line.replace('"operations", ', "")

    database, files = postgres.create("only_locks"), {"shop/tasks.py": LEASED_TASKS}
    with readmes_project(lab, tmp_path, database, only_locks, files) as reader:
        reader.start_worker("-m celery -A mysite worker --pool solo -l INFO")
        reader.act(f"```python\n{USE_LOCKS}```")


PLAIN_TASK = """
from celery import shared_task

@shared_task
def greet(): ...
"""
URLS = """
from django.contrib.auth.models import Group
from django.http import JsonResponse

from operations.api import idempotent
from shop.tasks import greet

@idempotent(atomic=True, required=True)
def groups(request, method, status):
    group = Group.objects.create(name=f"{method}-{status}")
    getattr(greet, method)()
    return JsonResponse({"id": group.pk}, status=status)

urlpatterns += [path("<method>/<int:status>", groups)]
"""
USE_IDEMPOTENT = """
from django.conf import settings
from django.test import Client
from redis import Redis

def post(url):
    headers = {"Idempotency-Key": url * 4, "Host": "localhost"}
    return Client().post(url, {}, content_type="application/json", headers=headers)

def messages():
    return Redis.from_url(settings.CELERY_BROKER_URL).llen("celery")

groups = Group.objects.filter(name__startswith="delay")
first, second = post("/delay_on_commit/201"), post("/delay_on_commit/201")
print(second.json() == first.json(), second["Idempotent-Replayed"])  # True true
print(groups.count(), messages())  # 1 1
post("/delay_on_commit/500")
print(groups.count(), messages())  # 1 1
post("/delay/500")
print(groups.count(), messages())  # 1 2
print(Operation.objects.count(), StoredResponse.objects.count())  # 0 1
StoredResponse.objects.update(expires_at="2020-01-01T00:00Z")
"""


def test_idempotent_works_without_make_durable(lab, postgres, broker, migrated_template, tmp_path):
    database = postgres.create("only_idempotent", migrated_template)
    files = {"shop/tasks.py": PLAIN_TASK, "mysite/urls.py": URLS}
    with readmes_project(lab, tmp_path, database, str, files) as reader:
        reader.act(f"```python\n{USE_IDEMPOTENT}```")
        reader.project.start("manage.py dispatch")
        wait_until(
            lambda: reader.shell("print(StoredResponse.objects.count())") == "0\n", every=0.2
        )
