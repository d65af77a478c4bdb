"""The page of hooks opens with figures that a real web process and a real worker confirm.

``pytest -s`` prints the methods.
"""

import json
import re
from pathlib import Path

import httpx
import pytest

from tests.docs.pages import blocks, new_project, on_test_servers, read
from tests.docs.reader import Reader
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "mysite"}}
INSTALLED_APPS += ["shop"]
CELERY_BROKER_URL = "redis://localhost:6379/0"
"""
TASKS = """
import json
from pathlib import Path

from celery import shared_task
from django.contrib.auth.models import Group

from locks import leased
from shop.replaced_methods import replaced

def note(process):
    Path("new").write_text(json.dumps(replaced(["mysite", "shop"])))
    Path("new").rename(process)

@shared_task(sekali={"atomic": True})
@leased("group:{pk}", ttl=30)
def count(pk):
    Group.objects.get(pk=pk)
    note("child")
"""
URLS = """
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt
from rest_framework.response import Response
from rest_framework.views import APIView

from operations.api import idempotent
from shop.tasks import count, note

@idempotent(atomic=True, required=True)
class GroupView(APIView):
    def post(self, request):
        count.delay(Group.objects.create(name="red").pk)
        return Response(status=201)

@csrf_exempt
def look(request):
    # Look after the commit, while the thread still has its database connection.
    status = GroupView.as_view()(request).status_code
    note("web")
    return HttpResponse(status=status)

urlpatterns += [path("groups", look)]
"""


@pytest.fixture(scope="module")
def methods(lab, migrated_template, tmp_path_factory):
    lab.postgres.start()
    lab.broker.start()
    lab.broker.flush()
    database = lab.postgres.create("hook_counts", migrated_template)
    project = new_project(lab, tmp_path_factory.mktemp("hook_counts"), database)
    with Reader(project) as reader:
        reader.run_command("django-admin startproject mysite .")
        for _, file, code in blocks(read("../README")):
            if file in ("mysite/settings.py", "mysite/celery.py"):
                project.append(file, on_test_servers(code, project))
        project.append("mysite/settings.py", on_test_servers(SETTINGS, project))
        project.append("mysite/__init__.py", "from mysite.celery import app")
        project.append("mysite/urls.py", URLS)
        project.append("shop/__init__.py", "")
        project.append("shop/tasks.py", TASKS)
        finder = Path(__file__).with_name("replaced_methods.py")
        project.append("shop/replaced_methods.py", finder.read_text())
        project.env |= {"C_FORCE_ROOT": "1"}
        reader.run_command("python manage.py runserver")
        key = {"Idempotency-Key": "k" * 32}
        response = httpx.post(f"http://{reader.host}/groups", headers=key, timeout=PATIENCE)
        assert response.status_code == 201, response.text
        reader.start_worker("-m celery -A mysite worker --concurrency 1 -l INFO")
        wait_until((project.path / "child").exists)
    return {name: json.loads((project.path / name).read_text()) for name in ("web", "child")}


@pytest.mark.parametrize(("process", "words"), [("web", "a web"), ("child", "a child")])
def test_the_page_says_how_many_methods_are_replaced(methods, process, words):
    found = methods[process]
    print(f"\n{len(found)} in {words} process:", *found, sep="\n  ")  # noqa: T201
    opening = " ".join(read("../operations/celery/hooks").partition("\n## ")[0].split())
    assert len(found) == int(re.search(rf"(\d+)[a-z *]* in {words} process", opening)[1])


@pytest.mark.parametrize("process", ["web", "child"])
def test_patches_of_classes_and_of_objects_are_found(methods, process):
    assert {"psycopg.Connection.wait", "celery.app.base.Celery.send_task"} <= set(methods[process])
