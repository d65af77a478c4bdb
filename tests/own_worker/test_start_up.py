"""What a project with only ``make_durable()`` loads, and what its checks say."""

import pytest

pytestmark = pytest.mark.full

TASK = """
import sys
from celery.worker.control import inspect_command
from mysite.celery import app

UNUSED = {"rest_framework", "drf_spectacular", "httpx", "operations.worker"}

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
