"""A dispatcher that has been idle, and asks only what is due, misses no work and delays none."""

from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import psycopg
import pytest
from celery import chord
from django.db import connection
from django.db.models.functions import Now

from operations import operation, testing
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.engine.broker import get_broker
from operations.engine.broker.messages import queue_name
from operations.models import (
    Chord,
    KindControl,
    LetterGroup,
    Operation,
    Pause,
    RateStart,
    StoredSchedule,
)
from operations.running.dispatch import dispatcher, duties
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming import claims
from operations.store.controls import pauses
from operations.store.database import agenda, execute, finds
from operations.store.database.dedicated import new_connection
from operations.store.database.swapping import as_default
from tests.lab.accepting import operator
from tests.lab.durable import declare
from tests.lab.nodes import add_node
from tests.lab.rounds import rounds_of, run_rounds

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

EARLIER = Now() - timedelta(minutes=2)
#: Seconds after which each duty has run twice, so that its search is expected.
WARM_UP = 11


@pytest.fixture
def site(database, broker, durable_app, monkeypatch):
    monkeypatch.setattr(registry, "_kinds", {})
    durable_app.conf.result_backend = broker.url
    job = operation("agenda.job")(lambda: None)
    with broker.client() as client:
        site = SimpleNamespace(
            app=durable_app,
            client=client,
            task=declare(durable_app, lambda *_: 1, name="task"),
            failing=declare(durable_app, lambda: 1 / 0, name="failing"),
            job=job,
            parent=operation("agenda.parent", atomic=False)(
                lambda claim: claim.map("a", job, [{}])
            ),
        )
        declaration.declare_all(durable_app.tasks)  # as a worker does
        yield site


def after_idling(script):
    def whole():
        yield from rounds_of(WARM_UP)
        yield from script

    run_rounds(Dispatcher(get_broker()), whole())


def countdown(site):
    site.task.apply_async(countdown=1000)
    Operation.objects.update(not_before=Now(), due_at=Now())
    return lambda: site.client.llen("celery")


def delayed_operation(site):
    site.job.using(run_after=timedelta(hours=1)).enqueue()
    Operation.objects.update(not_before=Now(), due_at=Now())
    return lambda: site.client.llen(queue_name("agenda.job"))


def operation_without_wake_up(site):
    site.job.enqueue()
    site.client.flushall()
    return lambda: site.client.llen(queue_name("agenda.job"))


def schedule(site):
    site.job.schedule("daily", every=timedelta(days=1))
    StoredSchedule.objects.update(next_at=Now(), due_at=Now())
    return lambda: site.client.llen(queue_name("agenda.job"))


def lost_worker(site):
    assert claims.claim(site.job.enqueue().id, "agenda.job", claimed_by="gone#1", fifo=False)
    Operation.objects.update(due_at=EARLIER)
    return Operation.objects.filter(state="pending").exists


def parent(site):
    site.parent.enqueue()
    with mock.patch("operations.store.running.steps.CHANGED_PARENTS", "SELECT WHERE false"):
        testing.drain()
    waits = Operation.objects.filter(kind="agenda.parent", waiting__isnull=False, asleep=True)
    assert waits.exists()
    return lambda: site.client.llen(queue_name("agenda.parent")) and not waits.exists()


def expiry(site):
    site.task.apply_async(countdown=1000, expires=2000)
    Operation.objects.update(expires_at=Now())
    return Operation.objects.filter(state="cancelled", announced=True).exists


def dead_letter(site):
    site.failing.delay()
    testing.drain(raise_errors=False)
    return LetterGroup.objects.exists


def overdue_chord(site):
    chord([site.task.si(), site.task.si()], site.task.s()).delay()
    site.client.flushall()  # Celery's own count is lost
    testing.drain()
    Chord.objects.update(due_at=Now())
    return lambda: Operation.objects.count() == 3


def pause_that_ends(site):
    pauses.pause(operator(), "Why not.", kinds=["agenda.job"], length=timedelta(hours=1))
    for model in (Pause, KindControl):
        model.objects.update(paused_until=EARLIER)
    return lambda: not KindControl.objects.filter(paused=True).exists()


def held_kind(site):
    KindControl.objects.create(kind="agenda.job", max_running=1)
    assert claims.claim(site.job.enqueue().id, "agenda.job", claimed_by="here#1", fifo=False)
    return KindControl.objects.filter(held_at__isnull=False).exists


def old_backlog(site):
    site.job.enqueue()
    Operation.objects.update(not_before=Now() - timedelta(days=1), due_at=Now() - timedelta(days=1))
    return KindControl.objects.filter(shed_until__isnull=False).exists


def parked_operation(site):
    site.job.enqueue()
    Operation.objects.update(resource="account:1", parked=True, due_at=Now() + timedelta(hours=1))
    return Operation.objects.filter(parked=False).exists


def lost_message(site):
    add_node(queues=["celery"])
    site.task.delay()
    site.client.flushall()
    Operation.objects.update(sent_at=EARLIER, due_at=Now())
    return lambda: site.client.llen("celery")


def expired_result(site):
    site.task.delay()
    testing.drain()
    Operation.objects.update(result_until=Now(), returned=b"1")
    return Operation.objects.filter(returned=None).exists


def lapsed_start(_site):
    RateStart.objects.create(kind="agenda.job", key="", number=1, until=EARLIER)
    return lambda: not RateStart.objects.exists()


#: The seconds within which each must be dealt with. Half a second is the very next round.
INTERVALS = {
    **dict.fromkeys([countdown, delayed_operation, operation_without_wake_up, schedule], 0.5),
    **dict.fromkeys([lost_worker, parent, dead_letter], 0.5),
    **dict.fromkeys([expiry, overdue_chord, pause_that_ends, old_backlog], 1),
    held_kind: 2,
    parked_operation: 3,
    lost_message: 5,
    expired_result: 5,
    lapsed_start: 10,
}


def is_done_in_time(site, make_work):
    seen = []

    def script():
        is_done = make_work(site)
        assert not is_done()
        for _ in range(round(2 * INTERVALS[make_work])):
            yield
        seen.append(is_done())

    after_idling(script())
    return bool(seen[0])


@pytest.mark.parametrize(
    "make_work",
    [pytest.param(each, marks=[pytest.mark.quick] * (each is countdown)) for each in INTERVALS],
)
def test_work_is_done_within_the_interval_of_its_duty(site, make_work):
    assert is_done_in_time(site, make_work)


@pytest.mark.parametrize("make_work", [countdown, delayed_operation])
def test_unless_a_duty_tells_of_its_work_the_next_one_misses_it(site, monkeypatch, make_work):
    """The negative control."""
    monkeypatch.setattr(agenda, "note_work", lambda: None)
    assert not is_done_in_time(site, make_work)


@pytest.mark.release
@pytest.mark.new_database
@pytest.mark.parametrize("make_work", [countdown, delayed_operation, lost_message])
def test_the_same_behind_pgbouncer(site, pooler, make_work):
    with closing(new_connection()) as db, as_default(db):
        db.settings_dict["PORT"] = pooler(2).port
        assert is_done_in_time(site, make_work)


def test_if_the_question_fails_every_duty_searches(site, monkeypatch, caplog):
    monkeypatch.setattr(dispatcher, "fetch_impatiently", lambda _: execute("SELECT 1 / 0", {}))
    assert is_done_in_time(site, countdown)
    assert "dispatcher_step_failed" in caplog.text


def test_a_search_that_is_no_longer_made_is_no_longer_asked():
    """Beside a long transaction, some duties stop making a search because it has become costly."""
    searches, fetch = agenda.Agenda(), mock.Mock(return_value=[])
    for number in range(10):
        with searches.round():
            searches.ask(fetch)
            if number < 3:
                assert agenda.rules_out("SELECT 1", {}) == (number > 0)
    assert fetch.call_count == 4


def seldom():
    finds("SELECT FROM operations_apitoken", {})


@pytest.mark.new_database
@pytest.mark.parametrize("is_pooled", [False, True])
def test_the_question_does_not_wait_for_a_locked_table(
    site, database, settings, monkeypatch, caplog, is_pooled
):
    """It would hold its other locks meanwhile, and a migration might need one of them next."""
    settings.SEKALI_ROLE, settings.SEKALI_DATABASE_POOLED = "dispatcher", is_pooled
    monkeypatch.setitem(duties._intervals, f"{__name__}.seldom", 3600)

    def script():
        with psycopg.connect(database) as migration:
            migration.execute("LOCK operations_apitoken")
            for _ in range(2):  # with a kept plan, and with a new one
                is_done = countdown(site)
                yield
                assert is_done()
                site.client.flushall()
                Operation.objects.all().delete()
                connection.close()
                yield

    after_idling(script())
    assert "database_unavailable" not in caplog.text
