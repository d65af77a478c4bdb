"""A worker in a project that is large, has its own logging and tracing, or has no tables yet."""

import re

import pytest
from django.db import connection

from operations.models import Attempt, KindControl, Pause
from operations.store.controls import pauses
from tests.lab.accepting import operator
from tests.lab.process import is_gone
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import django, run, start

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_demanding_project(stack):
    """It logs everything, keeps its process, and sends no trace for the dispatcher's queries."""
    worker = start(stack, DJANGO_SETTINGS_MODULE="tests.operations.engine.pulling.guest.demanding")
    ran = [run("guest.talk") for _ in range(2)]
    assert len({Attempt.objects.get(operation=each).worker.rpartition(".")[0] for each in ran}) == 1
    wait_until(lambda: "attempt_finished" in worker.output())
    # A thread sends each trace after its attempt, and a child that ends does not wait for it.
    wait_until(lambda: worker.output().count('trace: "operation:guest.talk"') >= 2)
    assert worker.terminate() == 0
    output = worker.output()
    assert (output.count("task logger at info"), output.count("plain logger")) == (2, 2)
    traces = re.findall(r'^trace: "(.*)"', output, re.MULTILINE)
    assert traces.count("operation:guest.talk") == 2
    assert [name for name in traces if "operations_" in name and " " in name] == []


@pytest.mark.release
def test_a_memory_limit_that_was_set_holds(stack):
    worker = start(stack, SEKALI_CHILD_MEMORY="50")
    (child,) = worker.children()
    assert run("guest.talk").state == "done"
    wait_until(lambda: is_gone(child.pid))


@pytest.mark.release
@pytest.mark.parametrize("command", ["sekali_worker", "dispatch"])
def test_before_migrate_it_says_so_once_and_waits(stack, command):
    tables = ("django_migrations", "operations_operation")
    with connection.cursor() as cursor:
        cursor.execute("; ".join(f"ALTER TABLE {name} RENAME TO no_{name}" for name in tables))
        try:
            process = django(stack, command)
            wait_until(lambda: "migrations_missing" in process.output())
        finally:
            cursor.execute("; ".join(f"ALTER TABLE no_{name} RENAME TO {name}" for name in tables))
    if command == "sekali_worker":
        assert run("guest.talk").state == "done"
        assert process.output().count("Run 'manage.py migrate'") == 1
    assert process.terminate() == 0
    assert "Traceback" not in process.output()


@pytest.mark.release
@pytest.mark.parametrize("pool", [[], ["--threads=2"]])
def test_it_obeys_a_pause_that_is_older_than_its_kinds(stack, pool):
    pauses.pause(operator(), "A deploy", kinds=["scripted.*"])
    Pause.objects.update(patterns=["guest.*", "scripted.*"])
    django(stack, "sekali_worker", "-c1", "--no-dispatcher", *pool)
    wait_until(KindControl.objects.filter(kind="guest.talk", paused=True).exists)
