"""Celery's add-ons do the same with and without ``make_durable``."""

import os
from collections import Counter

import httpx
import pytest

from deploy.local.ports import HOST
from tests.host.installation import PIP, run
from tests.lab.receiver import receiver
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

SCENARIOS = "shop.add_on_scenarios"


def stored_tasks(shop):
    return {task for task, _ in shop.stored_calls()}


@pytest.mark.release
def test_tenant_schemas_celery_runs_each_task_in_the_schema_of_its_caller(new_shop):
    def observe(shop):
        worker = shop.worker("-c 1")
        seen = shop.evaluate("clients.scenario", "run()")
        worker.terminate()
        return seen

    expected = observe(new_shop("absent", ADD_ONS="tenants"))
    for name, results in expected.items():
        assert {row for result in results for row in result} == {f"{name}: row of {name}"}

    durable = new_shop("durable", ADD_ONS="tenants")
    assert observe(durable) == expected
    assert stored_tasks(durable) == {"clients.tasks.look"}
    assert durable.open_calls() == []


def test_an_idempotent_view_runs_once_for_each_tenant(new_shop):
    shop = new_shop("durable", ADD_ONS="tenants")
    assert shop.evaluate("clients.resending", "run()") == {
        name: {"responses": [[name, None], [name, "true"]], "rows": 1} for name in ("a", "b")
    }
    assert shop.stored_calls() == {("clients.tasks.look", "pending"): 2}


@pytest.mark.release
@pytest.mark.usefixtures("cold_starts")
def test_django_celery_email(new_shop, tmp_path):
    """Its newest release does not work with Django 6."""
    run(*PIP, "install", "--no-deps", "--target", folder := tmp_path / "older", "Django<5.3")

    def observe(shop):
        shop.env["PYTHONPATH"] = f"{folder}{os.pathsep}{shop.env.get('PYTHONPATH', '')}"
        worker = shop.worker("-c 1")
        shop.evaluate(SCENARIOS, "email()")
        worker.terminate()
        return shop.counted_notes()

    plain, durable = (new_shop(stage, ADD_ONS="email") for stage in ("absent", "durable"))
    assert observe(durable) == observe(plain)
    assert len(plain.notes("mail")) == 3
    assert "djcelery_email_send_multiple" in stored_tasks(durable)
    assert durable.open_calls() == []


def test_celery_batches_and_django_structlog(new_shop):
    def observe(shop):
        worker = shop.worker("-c 1")
        shop.evaluate(SCENARIOS, "[batches(), logging()]")
        worker.terminate()
        return shop.counted_notes()

    plain = new_shop("absent", ADD_ONS="batches structlog")
    expected = observe(plain)
    assert plain.notes("structlog").count(["task_succeeded", "request-1", True]) == 2

    durable = new_shop("durable", ADD_ONS="batches structlog")
    assert observe(durable) == expected
    assert "shop.clicks.count_clicks" not in stored_tasks(durable)
    assert durable.open_calls() == []


@pytest.mark.release
@pytest.mark.usefixtures("cold_starts")  # Sentry patches Celery before the worker is imported
def test_sentry_gets_each_failure_once_in_the_trace_of_the_caller(new_shop, lab):
    def observe(stage):
        with receiver(lab.port()) as sentry:
            shop = new_shop(stage, ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"])
            # Without child processes, all that is left is sent when the worker ends.
            worker = shop.worker("-P solo")
            trace = shop.evaluate(SCENARIOS, "sentry()")
            wait_until(lambda: len(sentry.sentry_items("check_in")) >= 2)
            wait_until(lambda: sentry.sentry_items("event"))
            worker.terminate()
        errors = [
            (event["exception"]["values"][-1]["type"], event["contexts"]["trace"]["trace_id"])
            for event in sentry.sentry_items("event")
        ]
        check_ins = sentry.sentry_items("check_in")
        return shop, {
            "errors": [(name, trace_id == trace) for name, trace_id in errors],
            "check-ins": {one["status"]: one["duration"] is not None for one in check_ins},
        }

    _, expected = observe("absent")
    assert expected == {
        "errors": [("ValueError", True)],
        "check-ins": {"in_progress": False, "ok": True},
    }
    durable, seen = observe("durable")
    assert seen == expected
    assert stored_tasks(durable) == {"shop.tasks.broken", "shop.tasks.echo"}


@pytest.mark.release
def test_flower_shows_the_worker_and_its_tasks(new_shop, lab):
    fields = ("name", "state", "args", "result", "exception", "retries", "worker")

    def observe(shop):
        port = lab.port()
        url = f"http://{HOST}:{port}"
        shop.env["FLOWER_UNAUTHENTICATED_API"] = "1"
        shop.worker("-c 1 --task-events")
        shop.project.start(f"-m celery -A mysite flower --address={HOST} --port={port}", url=url)

        def ask(path):
            return httpx.get(f"{url}/api/{path}", timeout=100, trust_env=False).json()

        def ended():
            tasks = ask("tasks").values()
            return [task for task in tasks if task["state"] in ("SUCCESS", "FAILURE")]

        wait_until(lambda: ask("workers?status=true"))  # it has begun to receive events
        shop.evaluate("shop.tasks", "[add.delay(1, 2).id, broken.delay().id, flaky.delay(1).id]")
        wait_until(lambda: len(ended()) == 3)
        tasks = Counter(tuple(task[name] for name in fields) for task in ask("tasks").values())
        workers = wait_until(lambda: list(ask("workers?refresh=true")))
        shop.close()
        return tasks, workers

    expected = observe(new_shop("absent"))
    assert expected[1] == ["shop@test"]
    durable = new_shop("durable")
    assert observe(durable) == expected
    assert len(stored_tasks(durable)) == 3


@pytest.mark.release
@pytest.mark.parametrize("transport", ["memory", "redis"])
def test_the_pytest_fixtures_of_celery_work(new_shop, postgres, shop_template, transport):
    # With a real broker, a call waits for a commit, which the fixture ``db`` never makes.
    env, selection, count = {}, ["-k", "not rolled_back"], 2
    if transport == "memory":
        env, selection, count = {"BROKER_URL": "memory://"}, [], 3
    plugins = ["-ppytest_django.plugin", "-pcelery.contrib.pytest"]
    for stage in ("installed", "durable"):
        shop = new_shop(stage, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **env)
        postgres.create(f"test_shop_{stage}", shop_template)
        arguments = [*plugins, "--reuse-db", *selection, "shop/with_celery_fixtures.py"]
        assert f"{count} passed" in shop.python("-m", "pytest", *arguments)
