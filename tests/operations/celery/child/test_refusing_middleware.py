"""Celery learns once of a call that middleware has refused."""

from contextlib import contextmanager
from unittest import mock

import pytest
from celery import chord
from celery.exceptions import ChordError

from operations import Refused, testing
from operations.celery.calls import publishing
from operations.models import Operation
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import Tasks
from tests.lab.durable.worker_child import child

pytestmark = pytest.mark.slow

__all__ = ["child"]


class Refusing:
    @contextmanager
    def around(self, claim, _captured):
        if claim.payload["args"] == ["before"]:
            raise Refused("tenant_deleted")
        try:
            yield
        finally:
            if claim.payload["args"] == ["after"]:
                raise Refused("tenant_deleted")


@pytest.fixture
def tasks(child, broker, settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Refusing"]
    child.app.conf.result_backend = broker.url
    monkeypatch.setattr("celery._state._tls.current_app", child.app)
    return Tasks(child.app)


@pytest.mark.parametrize("how", ["celery worker", "drain"])
def test_the_result_errbacks_and_signal_get_the_refusal(tasks, child, how):
    id = tasks.part.apply_async(["before"], link_error=[tasks.errback.s(), tasks.body.s()]).id
    with mock.patch("celery.signals.task_failure.send") as signal:
        child.work() if how == "celery worker" else testing.drain()
        tasks.work()
    errors = [*tasks.errors, tasks.app.backend.get_result(id)]
    assert [error.code for error in errors] == ["tenant_deleted"] * 2
    assert (tasks.bodies, signal.call_count) == ([id], 1)
    assert Operation.objects.get(pk=id).state == "failed"


def test_an_errback_runs_without_a_result_backend(app_with_db, settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Refusing"]
    tasks = Tasks(app_with_db)
    result = tasks.part.apply_async(["before"], link_error=tasks.body.s())
    testing.drain()
    assert (result.state, tasks.bodies) == ("FAILURE", [result.id])


def test_the_chord_fails(tasks, child):
    chord(tasks.parts(["before", "b"]), tasks.body.s().on_error(tasks.errback.s())).delay()
    child.work()
    tasks.work()
    assert [type(error) for error in tasks.errors] == [ChordError]


@pytest.mark.parametrize(
    ("error", "told"), [(None, []), (KeyError, [KeyError]), (OSError, [Refused])]
)
def test_a_refusal_after_the_task_replaces_only_a_retry(tasks, child, error, told):
    def work(_):
        if error:
            raise error

    task = declare(tasks.app, work, autoretry_for=(OSError,))
    task.apply_async(["after"], link_error=tasks.errback.s())
    child.work()
    assert [type(each) for each in tasks.errors] == told


def test_the_call_waits_for_the_result_backend(tasks, child):
    result = tasks.part.apply_async(["before"], link_error=tasks.errback.s())
    with mock.patch.object(publishing, "check_writing", side_effect=ConnectionError):
        child.work()
    assert (Operation.objects.get().state, tasks.errors) == ("pending", [])
    child.skip_wait()
    child.work()
    assert (result.state, len(tasks.errors)) == ("FAILURE", 1)
