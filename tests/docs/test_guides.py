"""The manual's examples share a new project, its two workers and a shell.

Each page's ``shop`` is an app of its own. The page's file in ``sequels`` continues it with the
code that the page takes for granted, and with checks of what its text promises. What comes
before ``<!-- the page -->`` in that file runs before the page.
"""

import json
import re
from pathlib import Path

import pytest

from tests.docs.pages import new_project, on_test_servers, pages_in, read
from tests.docs.reader import Reader
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

#: These pages have examples that build on another page's app.
CONTINUED = {"guides/forms": "topics/forms", "guides/habits": "guides/testing"}
#: These pages only show fragments, or another file runs their examples.
WITHOUT_APP = {
    *(f"topics/{name}" for name in ("README", "celery", "choosing", "console", "testing", "views")),
    *CONTINUED.values(),
}
PAGES = [page for page in pages_in("guides", "topics") if page not in WITHOUT_APP]
SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "mysite"}}
DATABASES["default"]["ATOMIC_REQUESTS"] = True
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
SEKALI_RETRY_BACKOFF = [0.1, 0.1]
CELERY_BROKER_URL = "redis://localhost:6379/0"
"""
#: The names that a sequel can use.
HELPERS = f"""
```python
import time
from rest_framework.test import APIClient
from operations import Handle

calls = Operation.objects.filter(kind__contains="shop.")
client = APIClient(HTTP_HOST="localhost")
client.force_authenticate(User.objects.get(username="admin"))

def post(url, data, key, **headers):
    return client.post(url, data, format="json", headers={{"Idempotency-Key": key, **headers}})

def wait_until(condition):
    deadline = time.monotonic() + {PATIENCE}
    while not condition():
        assert time.monotonic() < deadline, list(calls.values_list("kind", "state"))
        time.sleep(0.1)

def ended(id):
    wait_until(lambda: not calls.get(pk=id).is_open)
    return calls.get(pk=id)

def settle():
    wait_until(lambda: not calls.filter(state__in=["pending", "running"]))
```
"""
#: This needs another project. ``test_tenants.py`` runs it.
ELSEWHERE = "(?s)## Carry the tenant to the worker.*?(?=\n## |$)"
#: The README sets a project up as the guide does, and ``tests/deploy`` runs its commands.
BLOCKS_ELSEWHERE = "(?s)```(sh|python\n# mysite/).*?```"


def app_of(page):
    return re.sub(r"\W", "_", page)


def text_of(page):
    sequel = (Path(__file__).parent / "sequels" / f"{page}.md").read_text()
    before, _, after = sequel.rpartition("<!-- the page -->")
    if page == "readme":
        text = re.sub(BLOCKS_ELSEWHERE, "", read("../README"))
    else:
        text = re.sub(ELSEWHERE, "", read(page))
    if page in CONTINUED:
        text += read(CONTINUED[page])
    text = (
        HELPERS + before + text.replace("https://courier.example", "http://localhost:8000") + after
    )
    return re.sub(r"\bshop(?=[./]| import)|mysite(?=/urls)", app_of(page), text)


@pytest.fixture(scope="module")
def reader(lab, migrated_template, tmp_path_factory):
    lab.postgres.start()
    lab.broker.start()
    lab.broker.flush()
    database = lab.postgres.create("guides", migrated_template)
    project = new_project(lab, tmp_path_factory.mktemp("guides"), database)
    with Reader(project) as reader:
        reader.run_command("django-admin startproject mysite .")
        project.append("mysite/settings.py", "INSTALLED_APPS = tuple(INSTALLED_APPS)")
        reader.write(read("install") + read("monitoring"))
        project.append("mysite/settings.py", on_test_servers(SETTINGS, project))
        project.append("logo.svg", "<svg/>")
        project.env |= {"DJANGO_SETTINGS_MODULE": "mysite.settings", "C_FORCE_ROOT": "1"}
        apps = " ".join(add_app(reader, page) for page in [*PAGES, "readme"])
        for command in (f"makemigrations {apps}", "migrate", "createsuperuser", "runserver"):
            reader.run_command(f"python manage.py {command}")
        reader.start_worker("-m celery -A mysite worker --concurrency 1 -l INFO")
        yield reader


def add_app(reader, page):
    app, project = app_of(page), reader.project
    project.append(f"{app}/__init__.py", "")
    project.append(f"{app}/urls.py", "from django.urls import path\nurlpatterns = []")
    project.append("mysite/settings.py", f"INSTALLED_APPS += [{app!r}]")
    project.append("mysite/urls.py", f"import {app}.urls; urlpatterns += {app}.urls.urlpatterns")
    reader.write(text_of(page))
    return app


@pytest.mark.in_ci("guides/*")
@pytest.mark.parametrize("page", PAGES)
def test_the_examples_do_what_the_page_says(reader, page):
    reader.responses.clear()
    reader.act(text_of(page))

    statuses = {
        "guides/endpoints": ["201"],
        "topics/submit": ["202"],
        "topics/webhooks": ["202"],
    }
    assert [first.split()[1] for first, _ in reader.responses] == statuses.get(page, [])


def test_the_task_in_the_readme_from_a_request_to_a_log_line_and_a_replay(reader):
    reader.act(text_of("readme"))

    log = reader.worker.output().splitlines()
    (line,) = (json.loads(line) for line in log if "Charged 12." in line)
    first = "print(Operation.objects.filter(kind__contains='readme.').earliest('seq').pk)"
    assert line["operation_id"] == reader.shell(first).strip()
    assert line["request_id"] == "my-first-request"


@pytest.fixture(scope="module")
def project(reader, lab):
    lab.postgres.create("test_guides")  # empty, so the test runner migrates it
    return reader.project


def run_the_guides_tests(project):
    arguments = "-p no:schemathesis --ds mysite.test_settings --reuse-db guides_habits"
    return project.run("-m", "pytest", *arguments.split())


def test_the_example_tests_pass(project):
    assert "Found 3 test(s)" in project.manage("test", "--noinput", "--keepdb", "topics_operations")
    assert "5 passed" in run_the_guides_tests(project)


@pytest.mark.release
@pytest.mark.parametrize(
    ("guard", "mistake"),
    [("{order.uuid}", "{__import__('uuid').uuid4()}"), ("with transaction.atomic():", "if True:")],
    ids=["repeated", "lost"],
)
def test_the_guides_test_with_crashes_reveals_an_effect_that_is(project, guard, mistake):
    tasks = project.path / "guides_habits" / "tasks.py"
    code = tasks.read_text()
    tasks.write_text(code.replace(guard, mistake))
    try:
        with pytest.raises(AssertionError, match=r"changes_nothing\[writes]") as failure:
            run_the_guides_tests(project)
    finally:
        tasks.write_text(code)
    assert "changes_nothing[False]" not in str(failure.value)
