"""What a project with only ``make_durable()`` loads, and what its checks say."""

import json

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cold_starts")]

TASK = """
import sys
from celery.worker.control import inspect_command
from mysite.celery import app

UNUSED = {"rest_framework", "drf_spectacular", "httpx"}

@app.task(sekali={"resource": "order:{order}", "atomic": True})
def loaded(order):
    return sorted(UNUSED & sys.modules.keys())

@inspect_command()
def loaded_in_main(state):
    return loaded(0)

def loaded_anywhere():
    from django.core.management import call_command
    from django.core.wsgi import get_wsgi_application
    get_wsgi_application()
    call_command("check")
    # Only a dispatcher that has made its rounds sends a delayed call.
    child = loaded.apply_async([7], key="order-7", countdown=2).get(120)
    (main,) = app.control.broadcast("loaded_in_main", reply=True, limit=1, timeout=120)
    return {"web": loaded(0), "child": child, "main": main["shop@test"]}
"""
NOT_SHARED = """
from mysite.celery import app

@app.task(name="private.job", shared=False)
def private_job():
    pass
"""
CHECKS = """
from django.core import checks
from mysite.celery import app
from operations.celery import make_durable

def findings(**options):
    make_durable(app, **options)
    return [str(each) for each in checks.run_checks() if "make_durable" in each.msg]
"""


def test_no_process_imports_the_other_wings(new_shop):
    shop = new_shop("durable")
    shop.project.append("shop/tasks.py", TASK)
    assert "tasks_durable: count=" in shop.worker("-c 1").output()
    assert shop.evaluate("shop.tasks", "loaded_anywhere()") == {"web": [], "child": [], "main": []}
    # The negative control.
    assert shop.evaluate("shop.tasks", "__import__('httpx') and loaded(0)") == ["httpx"]


@pytest.mark.release
def test_a_task_that_is_not_shared_is_known_before_its_first_use(new_shop):
    shop = new_shop("durable")
    shop.project.append("shop/tasks.py", NOT_SHARED)
    shop.project.append("checking.py", CHECKS + "from operations.definitions import registry")
    assert shop.evaluate("checking", "registry.find('celery:private.job') is not None")
    assert shop.evaluate("checking", "findings(only=['private.*', 'shop.*'])") == []


@pytest.mark.release
def test_checks_name_a_misspelt_pattern_and_a_database_that_stores_nothing(new_shop):
    shop = new_shop("durable")
    shop.project.append("checking.py", CHECKS)
    both = "[findings(exclude=['shop.*']), findings(exclude=['shpo.*'])]"
    right, (misspelt,) = shop.evaluate("checking", both)
    assert right == []
    assert "no task matches 'shpo.*' in exclude=" in misspelt
    assert "The nearest task is 'shop.tasks." in misspelt

    sqlite = 'DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}'
    shop.project.append("mysite/settings.py", sqlite)
    (finding,) = shop.evaluate("checking", "findings()")
    assert "no task is durable" in finding
    assert 'tasks_not_durable: reason="the default database' in shop.worker("-P solo").output()


SECOND_APPLICATION = """
import os
from celery import Celery
from operations.celery import make_durable

second = Celery("second", set_as_current=False)
second.config_from_object("django.conf:settings", namespace="CELERY")
if "SECOND_IS_DURABLE" in os.environ:
    make_durable(second)

@second.task
def on_second():
    return 7
"""


@pytest.mark.release
def test_tasks_that_are_declared_on_an_application_without_the_line(new_shop):
    shop = new_shop("durable")
    shop.project.append("shop/tasks.py", SECOND_APPLICATION)
    named = "application 'second' (shop.tasks.second) lacks make_durable()"
    assert f"{named}, so calls of its tasks, such as shop.tasks.on_second" in (
        shop.worker("-P solo").output()
    )
    listed = {
        task["name"]: task
        for task in json.loads(shop.python("manage.py", "sekali", "tasks", "describe", "--json"))
    }
    assert not listed["shop.tasks.on_second"]["durable"]
    assert "'second'" in listed["shop.tasks.on_second"]["differences"][0]
    assert sum(task["durable"] for task in listed.values()) > 1

    shop.project.append("checking.py", CHECKS)
    (finding,) = shop.evaluate("checking", "findings()")
    assert named in finding
    assert shop.evaluate("checking", "findings()", SECOND_IS_DURABLE="1") == []


def test_a_worker_of_an_application_without_the_line_ends_stored_calls(new_shop):
    shop = new_shop("installed", SECOND_IS_DURABLE="1")
    shop.project.append("shop/tasks.py", SECOND_APPLICATION)
    assert "application 'mysite' (mysite.app) lacks make_durable()" in shop.worker("-c 1").output()
    assert shop.evaluate("shop.tasks", "on_second.delay().get(120)") == 7
    shop.wait_until_settled()
    assert shop.stored_calls() == {("shop.tasks.on_second", "done"): 1}


@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "module", "name"),
    [
        ("-m celery -A mysite worker", "celery.worker.request", "Request._announce_revoked"),
        ("-m celery -A mysite worker", "celery.app.trace", "trace_ok_t"),
        ("manage.py sekali_worker", "celery.concurrency.asynpool", "AsynPool._on_soft_timeout"),
    ],
)
def test_a_worker_refuses_a_celery_that_lacks_a_hook(new_shop, command, module, name):
    shop = new_shop("durable")
    package = shop.path / "mysite/__init__.py"
    package.write_text(f"import {module}\ndel {module}.{name}\n{package.read_text()}")
    with pytest.raises(AssertionError, match=f"(?s)Sekali uses {module}.{name}.*5.6 to 5.7"):
        shop.python(*command.split())


@pytest.mark.release
def test_a_worker_warns_of_an_untested_version(new_shop):
    shop = new_shop("durable")
    untested = "v.LIBRARIES = [v.Library('celery', untested='5')]"
    shop.project.append(
        "mysite/celery.py",
        f"from operations.celery import library_versions as v; {untested}",
    )
    assert "operations.W030" in shop.worker("-P solo").output()


OLD_AND_FULL = """
from locks.leases import checks
from operations.operators.diagnostics.doctor import examine, servers

checks._server_info = lambda: {"redis_version": "6.2.0"}
servers._memory = lambda _: {"used_memory": 9, "maxmemory": 10}
servers._lease_server_time = lambda: 0

def with_findings():
    return [name for name, found in examine(["settings", "cache", "servers", "clocks"]) if found]
"""


@pytest.mark.release
def test_doctor_says_nothing_about_a_redis_that_is_only_the_projects_own(new_shop):
    shop = new_shop("durable")
    shop.project.append("advice.py", OLD_AND_FULL)
    (shop.path / "shop/tasks.py").write_text("")  # some of its tasks have a resource
    assert shop.evaluate("advice", "with_findings()") == ["settings", "servers", "clocks"]
    shop.project.append("mysite/settings.py", "del SEKALI_REDIS_URL  # $REDIS_URL stays")
    assert shop.evaluate("advice", "with_findings()") == []
