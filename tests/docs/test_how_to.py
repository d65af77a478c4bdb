"""The how-to examples share a new project, a worker and a shell. Each ``shop`` is its own app."""

import re

import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, open_shell, read, run_in_shell
from tests.host.installation import commands, run

pytestmark = pytest.mark.slow

RECIPES = """
from time import sleep
from django.db import transaction
from rest_framework.test import APIRequestFactory, force_authenticate
from shop_signals.views import EditView

Article.objects.bulk_create(Article(slug=f"article-0-{n}") for n in (1, 2))

def edit(key):
    data = {"slug": "article-0-1", "text": key}
    headers = {"Idempotency-Key": key, "If-Match": '"1"'}
    request = APIRequestFactory().post("/", data, format="json", headers=headers)
    force_authenticate(request, User.objects.get(username="admin"))
    return EditView.as_view()(request)

def ended(handle):
    while operations.get(pk=handle.id).is_open:
        sleep(0.1)
    return operations.get(pk=handle.id).state

with transaction.atomic():
    edits = [Handle(edit(key).data["id"]) for key in ("first", "second")]
assert sorted(map(ended, edits)) == ["done", "failed"]
assert edit("third").status_code == 412

handle = review.enqueue("article-0-2")
locked = Article.objects.filter(locked_by=handle.id)
while not locked.exists():
    sleep(0.1)
handle.cancel()
assert (ended(handle), locked.exists()) == ("cancelled", False)
"""
RETRIES = """
from shop_retries.operations import send_invoice

send_invoice.enqueue(7).wait(timeout=60)  # raises OperationFailed
Handle(operations.get(kind__endswith=".on_failure").pk).wait(timeout=60)
"""
BATCHES = """
for each in operations:
    Handle(each.pk).wait(60)
assert View.objects.count() == 1001
"""
#: The service that "Call another service" calls. It fails the first request with each key.
COURIER = """
```python
# mysite/urls.py
from django.contrib import admin
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

LABELS = {}


@csrf_exempt
def labels(request):
    key = request.headers["Idempotency-Key"]
    if key not in LABELS:
        LABELS[key] = f"label-{len(LABELS) + 1}"
        return JsonResponse({}, status=503)
    return JsonResponse({"label": LABELS[key]})


urlpatterns = [path("admin/", admin.site.urls), path("courier/labels", labels)]
```
```python
from shop.operations import order_label

print(order_label.enqueue(7).wait(timeout=60))  # label-1
```
"""
#: Each page, and what must hold after its examples beyond what they state themselves.
PAGES = {
    "operations/declaring": "assert handles[1].wait(60) == Decimal('1.11')",
    "how-to/batches": BATCHES,
    "guides/cache": "assert Product.objects.get().price == 150",
    "guides/services": "assert operations.get().attempts == 2",
    "guides/endpoints": "Handle(operations.get().pk).wait(60); assert Coupon.objects.count() == 1",
    "guides/leases": "assert rows.get().body == 'Revised'",
    "load": "second.refresh(); assert second.state == 'pending'",
    "adopt": "assert Group.objects.filter(name='red').count() == 1",
    "how-to/priorities": "assert [Handle(each.pk).wait(60) for each in operations] == [None, None]",
    "operations/signals": RECIPES,
    "guides/retries": RETRIES,
    "operations/schedules": "assert handle.state == 'cancelled'",
    "guides/steps": "assert Group.objects.get(name='acme')",
    "guides/testing": "",
    "guides/merging": "assert operations.count() == 3",
    "guides/webhooks": "Handle(operations.get().pk).wait(60); assert Scan.objects.count() == 1",
}
SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "mysite"}}
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
SEKALI_RETRY_BACKOFF = [0.1, 0.1]
CELERY_BROKER_URL = SEKALI_REDIS_URL
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""


def app_of(page):
    return "shop_" + page.rpartition("/")[2]


def examples(page, project):
    text = read(page) + (COURIER if page == "guides/services" else "")
    text = re.sub(r"\bshop(?=[./])|mysite(?=/urls)", app_of(page), text)
    return blocks(text.replace("localhost:8000", project.host))


@pytest.fixture(scope="module")
def project(lab, migrated_template, tmp_path_factory):
    lab.postgres.start()
    lab.broker.start()
    lab.broker.flush()
    database = lab.postgres.create("how_to", migrated_template)
    with new_project(lab, tmp_path_factory.mktemp("how_to"), database) as project:
        project.host = f"127.0.0.1:{lab.port()}"
        project.run("-m", "django", "startproject", "mysite", ".")
        install = "".join(code for _, file, code in blocks(read("install")) if file)
        settings = f"INSTALLED_APPS = tuple(INSTALLED_APPS)\n{install}{SETTINGS}"
        project.append("mysite/settings.py", on_test_servers(settings, project))
        project.append("mysite/__init__.py", "from mysite.celery import app")
        project.env |= {"DJANGO_SETTINGS_MODULE": "mysite.settings", "C_FORCE_ROOT": "1"}
        for page in PAGES:
            add_app(project, page)
        migrate = commands(f"makemigrations {' '.join(map(app_of, PAGES))}", "migrate")
        project.shell(migrate + "User.objects.create_user('admin', password='password')")
        project.start("manage.py sekali_worker --concurrency 1", ready="ready")
        project.start("-m celery -A mysite worker --concurrency 1 -l INFO", ready=" ready.")
        server = f"manage.py runserver --noreload {project.host}"
        project.start(server, url=f"http://{project.host}")
        yield project


@pytest.fixture(scope="module")
def shell(project):
    with open_shell(project) as shell:
        yield shell


def add_app(project, page):
    app = app_of(page)
    project.append(f"{app}/__init__.py", "")
    project.append("mysite/settings.py", f"INSTALLED_APPS += [{app!r}]")
    for _, file, code in examples(page, project):
        if file:
            project.append(file, code)
        if file.endswith("urls.py"):
            urls = f"import {app}.urls; urlpatterns += {app}.urls.urlpatterns"
            project.append("mysite/urls.py", urls)


@pytest.mark.parametrize("page", [page for page, outcome in PAGES.items() if outcome])
def test_the_examples_do_what_the_page_says(project, shell, page):
    session = [
        "from operations import Handle",
        f"operations = Operation.objects.filter(kind__startswith={app_of(page)!r})",
    ]
    for language, file, code in examples(page, project):
        if language == "python" and not file:
            session.append(code)
        elif "curl" in code:
            assert "202 Accepted" in run("sh", "-ec", code, env=project.env)
            assert "Idempotent-Replayed: true" in run("sh", "-ec", code, env=project.env)
    run_in_shell(shell, "\n".join([*session, PAGES[page]]))


def test_the_example_tests_pass(project, lab):
    lab.postgres.create("test_how_to")  # empty, so the test runner migrates it
    assert "Found 3 test(s)" in project.manage(
        "test", "--noinput", "--keepdb", app_of("guides/testing")
    )
