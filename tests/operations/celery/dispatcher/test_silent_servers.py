"""While one server is silent, the dispatcher goes on with the duties that don't need it.

Each server stays silent until its test ends, and no time-out is shorter than the test. So whatever
happens meanwhile has not waited for that server.
"""

import sys
import threading
import traceback
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from celery import Celery, chord, current_app
from django.db import OperationalError, connection, connections
from django.db.models.functions import Now

from operations import operation, testing
from operations.calling.broker.errors import BrokerUnavailable
from operations.celery import make_durable
from operations.celery.calls import servers
from operations.celery.dispatcher import dispatching
from operations.engine.broker import get_broker, selection
from operations.engine.broker.messages import queue_name
from operations.models import Chord, Node, Operation, StoredSchedule, UnreportedSuccess
from operations.running.dispatch import helper_threads, turns
from operations.running.dispatch.presence import Presence, in_background
from operations.store.claiming import claims
from tests.lab.accepting import accept
from tests.lab.durable import declare
from tests.lab.durable.applications import closing
from tests.lab.proxy import Proxy
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database"), pytest.mark.new_database]

FOR_EVER = 10 * PATIENCE


@pytest.fixture(autouse=True)
def _little_patience(monkeypatch):
    monkeypatch.setattr(helper_threads, "PATIENCE", 0.3)
    monkeypatch.setattr(helper_threads, "SHORT_PATIENCE", 0.1)
    monkeypatch.setattr(dispatching, "_memory", dispatching._Memory())
    yield
    wait_until(lambda: not any("sekali-dispatcher" in t.name for t in threading.enumerate()))


def application(stack, name, broker, backend=None):
    app = stack.enter_context(closing(Celery(name, set_as_current=False, fixups=[])))
    make_durable(app)
    app.conf.update(broker_url=broker, result_backend=backend, redis_socket_timeout=FOR_EVER)
    app.conf.broker_transport_options = {"socket_timeout": FOR_EVER}
    return app


@pytest.fixture
def site(broker, settings, monkeypatch):
    """Each server of a project behind a proxy of its own."""
    with ExitStack() as stack:
        names = "backend", "celery_broker", "other_broker", "own_broker", "leases", "cache"
        site = SimpleNamespace(**{name: stack.enter_context(Proxy(broker.url)) for name in names})
        settings.SEKALI_BROKER_URL, settings.SEKALI_PUBLISH_TIMEOUT = site.own_broker.url, FOR_EVER
        settings.SEKALI_LOCKS_URL, settings.SEKALI_LOCKS_TIMEOUT = site.leases.url, FOR_EVER
        settings.SEKALI_CACHE_URL, settings.SEKALI_CACHE_TIMEOUT = site.cache.url, FOR_EVER
        settings.SEKALI_DISPATCH_INTERVAL = 0.05
        monkeypatch.setattr(selection, "_brokers", {})
        site.app = application(stack, "shop", site.celery_broker.url, site.backend.url)
        other = application(stack, "other", site.other_broker.url)
        site.report = declare(site.app, lambda *_: 1, name="report")
        site.remind = declare(site.app, lambda: 1, name="remind", ignore_result=True)
        site.other = declare(other, lambda: 1, name="other")
        site.job = operation("silent.job")(lambda: None)
        site.broker = stack.enter_context(broker.client())
        yield site


@contextmanager
def dispatcher_beside(silent, *, has_fallen_silent=None):
    """Dispatch until the dispatcher has spoken to the silent server, and during the block."""
    if not has_fallen_silent:
        silent.black_hole()
    take_turns = partial(turns.take_turns, Presence("dispatcher", "only"), get_broker())
    with in_background("sekali-dispatcher", take_turns):
        try:
            wait_until(has_fallen_silent or (lambda: silent.swallowed))
            yield
        finally:
            silent.heal()
            silent.reset_all()


def row(id):
    return Operation.objects.get(pk=id)


def lost(id, kind):
    assert claims.claim(id, kind, claimed_by="gone#1", fifo=False)
    Operation.objects.filter(pk=id).update(due_at=Now() - timedelta(minutes=1))
    return id


def countdown(task, queue="celery"):
    """Make a call whose countdown has just ended."""
    id = task.apply_async(countdown=1000, queue=queue).id
    Operation.objects.filter(pk=id).update(not_before=Now(), due_at=Now())


def cancelled(site):
    id = site.report.apply_async(countdown=1000).id
    Operation.objects.filter(pk=id).update(state="cancelled", finished_at=Now(), due_at=None)
    return id


def unreported(site):
    result = site.report.delay()
    with mock.patch.object(site.app.backend, "store_result", side_effect=ConnectionError):
        testing.drain()
    assert UnreportedSuccess.objects.count() == 1
    return result.id


def is_reserved():
    return UnreportedSuccess.objects.filter(due_at__gt=Now()).exists()


def overdue_chord(site):
    chord([site.report.si(), site.report.si()], site.report.s()).delay()
    site.broker.flushall()  # Celery's own count is lost
    testing.drain()
    assert Chord.objects.update(due_at=Now())


def invalidation(_site):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO locks_invalidation VALUES (DEFAULT, 'stock:1', now(), now())")


def lost_with_lease(_site):
    id = accept(publish=False)
    Operation.objects.filter(pk=id).update(resource="account:1")
    lost(id, row(id).kind)


def due_call(site):
    countdown(site.remind)


def due_call_of_other(site):
    countdown(site.other)


def lost_message(site):
    site.remind.apply_async(queue="lost")
    Operation.objects.update(sent_at=Now() - timedelta(minutes=1), due_at=Now())


def assert_other_duties_are_done(site, silent):
    """Each of these is made due only now."""
    site.job.schedule("job", every=timedelta(days=1))
    for _ in range(2):  # the first tick must not have held up the second
        StoredSchedule.objects.update(next_at=Now(), due_at=Now())
        wait_until(lambda: not StoredSchedule.objects.filter(due_at__lte=Now()).exists())
    id = accept(publish=False)
    lost(id, row(id).kind)
    wait_until(lambda: row(id).state == "pending")
    if silent != "own_broker":
        wait_until(lambda: site.broker.llen(queue_name(row(id).kind)))
    for name, task in (("celery_broker", site.remind), ("other_broker", site.other)):
        if silent != name:
            countdown(task, name)
            wait_until(partial(site.broker.llen, name))


@pytest.mark.parametrize(
    ("silent", "make_work"),
    [
        pytest.param("backend", unreported, marks=pytest.mark.quick),
        ("backend", cancelled),
        ("backend", overdue_chord),
        ("celery_broker", due_call),
        ("celery_broker", lost_message),
        ("other_broker", due_call_of_other),
        ("own_broker", lambda _: None),
        ("leases", lost_with_lease),
        ("cache", invalidation),
    ],
)
def test_a_silent_server_holds_up_no_other_duty(site, silent, make_work):
    make_work(site)
    with dispatcher_beside(getattr(site, silent)):
        assert_other_duties_are_done(site, silent)


def test_a_backend_that_falls_silent_after_the_probe_gets_its_result_later(site):
    id = unreported(site)
    # The id alone is also in the UNSUBSCRIBE with which Celery frees the caller's result.
    site.backend.drop_request(f'"task_id": "{id}"'.encode())
    with dispatcher_beside(site.backend, has_fallen_silent=is_reserved):
        assert_other_duties_are_done(site, "backend")
        assert UnreportedSuccess.objects.exists()
        site.backend.reset_all()
        wait_until(lambda: not UnreportedSuccess.objects.exists())
    assert site.app.backend.get_task_meta(id)["result"] == 1


def test_a_backend_that_is_not_redis_and_retries_for_ever(site):
    app = site.other.app
    app.conf.update(result_backend="cache+memory://", result_backend_always_retry=True)
    app.conf.update(result_backend_max_sleep_between_retries_ms=20)
    app._local.__dict__.clear()
    id, is_back = site.other.apply_async(countdown=1000).id, threading.Event()
    Operation.objects.update(state="cancelled", finished_at=Now(), due_at=None)
    backend, store = type(app.backend), type(app.backend)._store_result

    def store_when_back(*arguments, **options):
        if not is_back.is_set():
            raise ConnectionError
        return store(*arguments, **options)

    with (
        mock.patch.object(backend, "_store_result", store_when_back),
        mock.patch.object(backend, "exception_safe_to_retry", return_value=True) as has_failed,
        dispatcher_beside(site.backend, has_fallen_silent=lambda: has_failed.called),
    ):
        try:
            assert_other_duties_are_done(site, "backend")
        finally:
            is_back.set()
        wait_until(lambda: row(id).announced)
    assert app.backend.get_state(id) == "REVOKED"


def test_a_result_does_not_wait_for_a_silent_broker(site):
    unreported(site)
    UnreportedSuccess.objects.update(due_at=Now() + timedelta(hours=1))
    countdown(site.remind)
    with dispatcher_beside(site.celery_broker):
        UnreportedSuccess.objects.update(due_at=Now())
        wait_until(lambda: not UnreportedSuccess.objects.exists())


def test_a_node_that_stops_gives_up_its_turn_before_it_waits_for_a_silent_server(site):
    id = unreported(site)
    site.backend.drop_request(f'"task_id": "{id}"'.encode())
    stop, presence = threading.Event(), Presence("dispatcher", "only")
    with in_background("sekali-dispatcher", lambda _: turns.take_turns(presence, None, stop.wait)):
        try:
            wait_until(is_reserved)
            stop.set()
            wait_until(Node.objects.filter(stopped=True).exists)
            assert "sekali-dispatcher" in [thread.name for thread in threading.enumerate()]
        finally:
            stop.set()
            site.backend.reset_all()


def test_without_helper_threads_the_rounds_stand_still(site, monkeypatch):
    """The negative control."""
    monkeypatch.setattr(helper_threads, "enabled", lambda *_, **__: nullcontext())
    unreported(site)
    site.backend.black_hole()
    with dispatcher_beside(site.backend, has_fallen_silent=is_reserved):
        wait_until(lambda: site.backend.swallowed)
        countdown(site.remind, "later")
        (thread,) = (each for each in threading.enumerate() if each.name == "sekali-dispatcher")
        frames = traceback.extract_stack(sys._current_frames()[thread.ident])
        assert "_report_each" in [frame.name for frame in frames]
        assert not site.broker.llen("later")


# --- The threads themselves -----------------------------------------------------------


def session():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT pg_backend_pid()").fetchone()[0]


def is_open(pid):
    with connection.cursor() as cursor:
        return bool(cursor.execute("SELECT 1 FROM pg_stat_activity WHERE pid = %s", [pid]).rowcount)


@pytest.fixture
def helpers():
    seen = SimpleNamespace(errors=[], on_stall=mock.Mock(), responds=threading.Event())

    @contextmanager
    def guard():
        try:
            yield
        except BrokerUnavailable as error:
            seen.errors.append(error)

    seen.enabled = partial(helper_threads.enabled, guard, seen.on_stall)
    yield seen
    seen.responds.set()


def fail():
    raise BrokerUnavailable


def test_a_step_in_time_needs_no_further_connection(helpers, monkeypatch):
    monkeypatch.setattr(helper_threads, "PATIENCE", PATIENCE)
    with helpers.enabled():
        assert helper_threads.run("a server", session) == session()
        with pytest.raises(BrokerUnavailable):
            helper_threads.run("a server", fail)
    helpers.on_stall.assert_not_called()


def test_a_stalled_step_keeps_its_connection_until_it_ends(helpers):
    with helpers.enabled():
        first = session()
        helper_threads.run("a server", lambda: helpers.responds.wait(PATIENCE) and fail())
        assert session() != first
        assert is_open(first)
        assert helper_threads.run("a server", fail) is None
        helpers.on_stall.assert_called_once()
        helpers.responds.set()
        wait_until(lambda: not is_open(first))
        assert len(helpers.errors) == 1
        wait_until(lambda: helper_threads.run("a server", session))


def test_a_long_step_has_stalled_only_once_it_makes_no_progress(helpers, monkeypatch, caplog):
    clock, is_stuck = SimpleNamespace(now=0.0), threading.Event()
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(helper_threads, "time", clock)
    monkeypatch.setattr(helper_threads, "PATIENCE", 0.1)

    def send_many():
        for _ in helper_threads.with_progress(range(1000)):
            clock.now += 0.01
        is_stuck.set()
        helpers.responds.wait(PATIENCE)

    with helpers.enabled():
        helper_threads.run("the broker", send_many)
        assert is_stuck.wait(PATIENCE)
        helper_threads.run("the broker", fail)
        during_progress = helpers.on_stall.call_count
        clock.now += 1
        for _ in range(2):
            helper_threads.run("the cache", session)
        helpers.responds.set()
    assert (during_progress, helpers.on_stall.call_count) == (0, 1)
    (line,) = (each for each in caplog.records if each.msg == "dispatcher_step_stalled")
    assert "the broker" in line.reason


def test_a_shutdown_waits_for_a_stalled_step_and_says_so(helpers, caplog):
    def step():
        wait_until(lambda: "shutdown_delayed" in caplog.text)
        ended.append(True)

    ended = []
    with helpers.enabled():
        helper_threads.run("a quick server", session)
        helper_threads.run("a slow server", step)
    reasons = [each.reason for each in caplog.records if each.msg == "shutdown_delayed"]
    assert (ended, ["a slow server" in reason for reason in reasons]) == ([True], [True])


def test_without_a_new_connection_the_dispatcher_keeps_its_own(helpers):
    def refuse(_db):
        helpers.responds.set()
        raise OperationalError("too many clients already")

    with helpers.enabled():
        first = session()
        with mock.patch.object(type(connections["default"]), "ensure_connection", refuse):
            assert helper_threads.run("a server", lambda: helpers.responds.wait(PATIENCE))
        assert session() == first


def test_a_cut_connection_to_another_database_fails_only_one_step(helpers, monkeypatch):
    monkeypatch.setattr(helper_threads, "PATIENCE", PATIENCE)
    monkeypatch.setitem(connections.settings, "other", connection.settings_dict)

    def other_session():
        with connections["other"].cursor() as cursor:
            return cursor.execute("SELECT pg_backend_pid()").fetchone()[0]

    with helpers.enabled():
        first = helper_threads.run("the cache", other_session)
        assert helper_threads.run("the cache", other_session) == first
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, %s)", [first, int(PATIENCE * 1000)])
        with pytest.raises(OperationalError):
            helper_threads.run("the cache", other_session)
        assert helper_threads.run("the cache", other_session) != first


def test_a_step_has_the_current_application_of_the_dispatcher(helpers, monkeypatch):
    monkeypatch.setattr(helper_threads, "PATIENCE", PATIENCE)
    monkeypatch.setattr("celery._state._tls.current_app", Celery("current", set_as_current=False))
    with helpers.enabled():
        assert servers.run("a server", lambda: current_app.main) == "current"
