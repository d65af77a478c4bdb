"""A lost worker's success has reached the result backend, but not the database."""

from unittest import mock

import pytest
from celery import chord
from django.utils import translation

from operations.celery.dispatcher import endings
from operations.models import DeadLetter, Operation
from operations.store.claiming import claims
from operations.store.ending import rescue
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import tasks

pytestmark = pytest.mark.slow

__all__ = ["tasks"]


def call(tasks, task=None):
    links = {"link": tasks.body.s(), "link_error": tasks.errback.s()}
    (task or tasks.part).apply_async(["a"], task_id="order-7", **links)


def lose(tasks, state="SUCCESS"):
    row = Operation.objects.earliest("seq")
    assert claims.claim(row.id, row.kind, claimed_by="gone#1", fifo=False)
    if state:
        tasks.app.backend.store_result("order-7", "charged", state)
    rescue.rescue_claims_of("gone")


def outcome(tasks):
    tasks.work()
    return len(tasks.errors), bool(DeadLetter.objects.get().function_finished)


@pytest.mark.quick
@pytest.mark.parametrize("rescuer_knows_task", [True, False])
def test_no_failure_is_reported(tasks, monkeypatch, rescuer_knows_task):
    if not rescuer_knows_task:
        monkeypatch.setattr(rescue, "_final_kinds", list)
    call(tasks)
    lose(tasks)
    with mock.patch("celery.signals.task_failure.send") as signal:
        assert outcome(tasks) == (0, True)
    assert (signal.called, DeadLetter.objects.get().links_sent) == (False, "all")


@pytest.mark.parametrize(("before", "during"), [("SUCCESS", None), ("PENDING", "STARTED")])
def test_an_older_success_or_another_state_does_not_count(tasks, before, during):
    tasks.app.backend.store_result("order-7", None, before)
    call(tasks)
    lose(tasks, during)
    assert outcome(tasks) == (1, False)


@pytest.mark.parametrize(
    ("error", "expected"), [(TimeoutError, (0, True)), (TypeError, (1, False))]
)
def test_only_an_outage_postpones_the_decision(tasks, error, expected):
    call(tasks)
    lose(tasks)
    responses = [error, {"status": "PENDING"}]
    with mock.patch.object(tasks.app.backend, "get_task_meta", side_effect=responses):
        endings.announce(["celery:shop.part"])
    assert outcome(tasks) == expected


def test_an_atomic_tasks_letter_does_not_say_that_a_replay_repeats_it(tasks):
    options = {"atomic": True, "rerun_lost": False}
    call(tasks, declare(tasks.app, lambda _: None, name="book", sekali=options))
    lose(tasks)
    assert outcome(tasks) == (0, False)


@pytest.mark.parametrize("others", ["", "b"])
def test_a_chord_gets_the_result_and_the_callers_context(tasks, others, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    header = [tasks.part.si("a").set(task_id="order-7"), *tasks.parts(others)]
    with translation.override("de"):
        chord(header, tasks.body.s().on_error(tasks.errback.s())).delay()
    lose(tasks)
    assert outcome(tasks) == (0, True)
    assert tasks.bodies == [["charged", *others]]
    assert Operation.objects.latest("seq").captured == Operation.objects.earliest("seq").captured
