"""The window follows the speed of the workers."""

import pytest
from django.db.models.functions import Now

from operations.broker import get_broker
from operations.dispatch import window
from operations.dispatch.dispatcher import Dispatcher
from operations.dispatch.window import Window
from operations.models import Operation
from tests.lab.accepting import backlog
from tests.lab.scripted.operations import local
from tests.lab.waiting import wait_until


def refill(found, in_broker, waited=0.0):
    found.adapt(in_broker, waited)
    found.record(is_full=True)
    return found.size


def test_it_grows_while_the_queue_runs_dry_and_shrinks_while_messages_wait():
    found = Window()
    assert [refill(found, 0) for _ in range(5)] == [6, 24, 96, 150, 150]
    assert refill(found, 100, waited=0.1) == 150
    assert refill(found, 100, waited=2) == 25
    assert refill(found, 25, waited=60) == 6


def test_the_speed_of_an_earlier_backlog_is_forgotten(monkeypatch):
    found = Window()
    assert [refill(found, 0) for _ in range(2)] == [6, 24]
    found.record(is_full=False)
    monkeypatch.setattr(window, "FORGOTTEN_AFTER", 0)
    assert refill(found, 0) == 6


def test_two_thousand_idle_threads_wait_for_few_and_short_pauses(database, broker, settings):
    settings.SEKALI_DISPATCH_INTERVAL, pauses = 3600, []
    backlog(2_000)
    waiting = Operation.objects.filter(state="pending")

    def take_all(pause):
        pauses.append(pause)
        waiting.exclude(sent_at=None).update(state="cancelled", finished_at=Now(), due_at=None)
        return not waiting.exists()

    Dispatcher(get_broker()).run(take_all)
    assert sum(pauses[:-1]) < 0.2


@pytest.mark.full
@pytest.mark.parametrize("options", [{"scope": "other"}, {"priority": 10}])
def test_a_job_waits_behind_few_slow_ones(stack, options):
    stack.start(apis=0, sandbox=False)
    for _ in range(150):
        local.enqueue(script=["sleep:0.4"])
    started = Operation.objects.exclude(epoch=None)
    wait_until(lambda: started.count() >= 10)
    late = local.using(**options).enqueue()
    late.wait(timeout=120)
    row = Operation.objects.get(pk=late.id)
    assert started.filter(started_at__range=(row.created_at, row.started_at)).count() < 30
