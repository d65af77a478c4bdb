"""Takes every option of a task, and ``@leased``, through deploys, transactions and call options.

No call may be lost, stall or fail, and no request may fail. ``option_rows`` has the values.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from celery import Task
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from operations.celery.tasks.declaration import OPTIONS
from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import payload_edit, review
from operations.store.controls.audit import Author
from tests.contract.option_rows import LEASED, call_options, task_options
from tests.lab.waiting import PATIENCE

every_option = pytest.mark.parametrize("option", sorted({*OPTIONS, LEASED}))


def declared(option, which="value", parameter="sku"):
    row = task_options(parameter)[option]
    return row.needs | {option: getattr(row, which)}


def deploys(option):
    """Return, by the name of a deploy, the options before it and after it."""
    without, usual = task_options("sku")[option].needs, declared(option)
    return {
        "added": (without, usual),
        "changed": (usual, declared(option, "changed")),
        "removed": (usual, without),
        "renamed": (usual, declared(option, parameter="article")),
    }


def assert_all_succeeded(project, values):
    assert not Operation.objects.exclude(state="done").values_list("kind", "state", "error")
    assert set(project.ran) == set(values)


def test_each_option_of_a_task_has_its_row():
    assert task_options("sku").keys() == {*OPTIONS, LEASED}


def test_each_option_that_celery_documents_has_its_row(project):
    documented = set(re.findall(r"^ +([a-z_]+) \(.*\):", Task.apply_async.__doc__, re.MULTILINE))
    with project.app.connection_for_write() as broker:
        rows = call_options(project.app, project.deploy({}), None, broker)
    assert documented - rows.keys() == {"args", "kwargs"}


@pytest.mark.in_ci("@leased", "atomic", "debounce", "resource")
@pytest.mark.slow
@every_option
def test_a_deploy_while_calls_wait_retry_or_are_dead(project, option):
    old = {name: project.deploy(before, name=name) for name, (before, _) in deploys(option).items()}
    for name, task in old.items():
        for state, note in {"retries": "retry", "dead": "fail", "mistyped": "fail"}.items():
            task.delay(f"{name}-{state}", note)
    project.end_delays()
    project.work()
    assert DeadLetter.objects.count() == 2 * len(old)
    assert Operation.objects.filter(state="pending", attempts=1).count() == len(old)

    for name, (_, after) in deploys(option).items():
        old[name].delay(f"{name}-waits")
        keyed = old[name].apply_async([f"{name}-keyed"], key="order-1")
        new = project.deploy(after, name=name, parameter="article" if name == "renamed" else "sku")
        new.delay(f"{name}-waits")
        assert new.apply_async([f"{name}-keyed"], key="order-1").id == keyed.id
    for letter in DeadLetter.objects.all():
        stored, edited = letter.operation.payload, None
        if "mistyped" in (value := stored["args"][0]):
            args = [value.replace("mistyped", "edited")]
            edited = payload_edit.edited(letter, stored | {"args": args})
        assert review.replay(letter, by=Author("operator"), payload=edited)
    project.finish()
    states = "retries", "dead", "edited", "waits", "keyed"
    assert_all_succeeded(project, [f"{name}-{state}" for name in old for state in states])


@pytest.mark.in_ci("@leased", "atomic", "debounce", "resource")
@pytest.mark.slow
@every_option
def test_two_requests_in_opposite_orders(project, option, settings):
    task, halfway = project.deploy(declared(option)), Barrier(2)

    @transaction.atomic
    def order(_request, method, first, second):
        for sku in (first, second):
            getattr(task, method)(f"{method}-{sku}")
            halfway.wait(PATIENCE)
        return HttpResponse()

    def post(url):
        try:
            return Client().post(url).status_code
        except Exception:
            halfway.abort()
            raise
        finally:
            connection.close()

    settings.ROOT_URLCONF = (path("<method>/<first>/<second>", order),)
    methods = "delay", "delay_on_commit"
    with ThreadPoolExecutor(2) as pool:
        for method in methods * 2:  # the second time, calls with these values are waiting
            assert list(pool.map(post, [f"/{method}/pen/ink", f"/{method}/ink/pen"])) == [200, 200]
    project.finish()
    assert_all_succeeded(project, [f"{way}-{sku}" for way in methods for sku in ("pen", "ink")])


@pytest.mark.in_ci("@leased", "atomic", "debounce", "resource")
@pytest.mark.slow
@every_option
def test_each_option_of_apply_async(project, option):
    task, owner = project.deploy(declared(option)), User.objects.create(username="buyer")
    follower = project.deploy({}, name="follower")
    with project.app.connection_for_write() as broker:
        rows = call_options(project.app, follower, owner, broker)
        for name, keywords in rows.items():
            task.apply_async([name], **keywords)
            if "unique" in task.sekali:
                assert_inherits_nothing(task.delay(name))
                task.apply_async([name], **keywords)
    project.finish()
    assert_all_succeeded(project, [*rows, "next"])


def assert_inherits_nothing(result):
    """A plain call gets no option from the call that it merges with that could harm it."""
    row = Operation.objects.get(payload__celery__id=result.id)
    request = row.payload["celery"]
    assert (row.queue, row.expires_at, request.get("expires")) == ("celery", None, None)
    assert (request["timelimit"], request["ignore_result"]) == ([None, None], False)
    assert (row.not_before - row.created_at).total_seconds() < 600
