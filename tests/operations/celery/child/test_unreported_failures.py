"""A task fails while its result backend is down. The test plays the dispatcher."""

import json
from collections import Counter
from contextlib import nullcontext, suppress
from unittest import mock

import pytest
import redis
from billiard.einfo import ExceptionInfo
from celery import chord, signals
from celery.exceptions import ChordError, Reject, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request

from operations import Refused, testing
from operations.celery.dispatcher import endings
from operations.celery.main.requests import StoredRequest
from operations.celery.tasks import declaration
from operations.models import DeadLetter, Operation
from operations.store.claiming import claims
from operations.store.ending import rescue
from tests.lab.durable import declare
from tests.lab.durable.backend_faults import down
from tests.lab.durable.echo_app import take
from tests.lab.durable.worker_child import child, claim, replay

pytestmark = pytest.mark.slow

__all__ = ["child"]


class Shop:
    """Counts who has been told of which class of error."""

    def __init__(self, child):
        self.child, self.app, self.told = child, child.app, Counter()

    def failing(self, error, **options):
        def ship():
            raise error

        def on_failure(_task, error, *_):
            self.told["on_failure", type(error)] += 1

        return declare(self.app, ship, name="ship", on_failure=on_failure, **options)

    def errback(self, name, **options):
        def errback(request, error, traceback):
            self.told[name, type(error)] += 1

        return declare(self.app, errback, name=name, **options).s()

    def receiver(self, exception, **_):
        self.told["signal", type(exception)] += 1

    def work(self):
        for _ in range(2):
            self.child.work()
            endings.announce(list(declaration.tasks))


@pytest.fixture
def shop(child, broker, monkeypatch):
    broker.flush()
    child.app.conf.result_backend = broker.url
    monkeypatch.setattr("celery._state._tls.current_app", child.app)
    shop = Shop(child)
    signals.task_failure.connect(shop.receiver)
    yield shop
    signals.task_failure.disconnect(shop.receiver)


def once(cls, *names):
    return {(name, cls): 1 for name in names}


def request_of(task, message):
    cls = type("Request", (StoredRequest, Request), {})
    return cls(message, app=task.app, task=task, on_ack=mock.Mock(), on_reject=mock.Mock())


def state():
    return Operation.objects.get(kind="celery:ship").state


@pytest.mark.parametrize(
    "error",
    [
        pytest.param(json.JSONDecodeError("Expecting value", "<", 0), marks=pytest.mark.quick),
        Refused("no_address", "There is no address."),
        LookupError("It is in throws."),
    ],
    ids=lambda error: type(error).__name__,
)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_everybody_learns_of_the_tasks_own_error_once(shop, error, is_atomic):
    errbacks = [shop.errback("inline"), shop.errback("stored", sekali={"atomic": True})]
    task = shop.failing(error, throws=(LookupError,), sekali={"atomic": is_atomic})
    result = task.apply_async(link_error=errbacks)
    with down(shop.app):
        shop.work()
    assert (state(), shop.told) == ("dead", once(type(error), "on_failure", "signal"))
    shop.work()
    assert shop.told == once(type(error), "on_failure", "signal", "inline", "stored")
    stored = json.loads(shop.app.backend.get(shop.app.backend.get_key_for_task(result.id)))
    assert stored["result"]["exc_type"] == type(error).__name__
    assert stored["result"]["exc_message"] == list(error.args)
    assert "raise error" in stored["traceback"]


def test_a_refusal_without_an_errback_makes_no_dead_letter(shop):
    shop.failing(Refused("no_address")).delay()
    with down(shop.app):
        shop.work()
    assert (state(), DeadLetter.objects.count()) == ("failed", 0)


def test_the_errback_of_a_task_that_ignores_its_result_is_sent_too(shop):
    ids = []
    errback = declare(shop.app, lambda id: ids.append(id), name="errback")  # noqa: PLW0108
    result = shop.failing(KeyError(), ignore_result=True).apply_async(link_error=errback.s())
    with down(shop.app):
        shop.child.work()
    shop.work()
    assert ids == [result.id]


def test_an_inline_errback_runs_once_beside_one_that_needs_the_backend(shop):
    ids = []
    sent = declare(shop.app, lambda id: ids.append(id), name="errback")  # noqa: PLW0108
    task = shop.failing(KeyError(), ignore_result=True)
    result = task.apply_async(link_error=[shop.errback("inline"), sent.s()])
    with down(shop.app):
        shop.child.work()
    shop.work()
    assert (ids, shop.told) == ([result.id], once(KeyError, "on_failure", "signal", "inline"))


def test_the_tasks_chord_fails(shop):
    body = declare(shop.app, lambda _: None, name="body").s().on_error(shop.errback("inline"))
    chord([shop.failing(KeyError()).s()], body).delay()
    with down(shop.app):
        shop.work()
    shop.work()
    assert shop.told == once(KeyError, "on_failure", "signal") | once(ChordError, "inline")


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize(
    "options",
    [{"autoretry_for": (OSError,), "default_retry_delay": 3600}, {"sekali": {"rerun_lost": True}}],
    ids=["listed", "default"],
)
def test_a_retry_that_the_backend_has_missed_is_no_failure(shop, settings, options):
    settings.SEKALI_RETRY_BACKOFF = (3600,)
    task = shop.failing(ConnectionError(), **options)
    task.apply_async(link_error=shop.errback("inline"))
    with down(shop.app), pytest.raises(redis.ConnectionError):  # as from plain Celery's tracer
        shop.child.work()
    shop.work()
    assert (state(), shop.told) == ("pending", {})


def test_the_loss_of_a_replay_is_not_reported_as_the_earlier_error(shop):
    shop.failing(KeyError()).apply_async(link_error=shop.errback("inline"))
    with down(shop.app):
        shop.work()
    shop.work()
    shop.told.clear()
    replay()
    claim()
    rescue.rescue_claims_of("gone")
    shop.work()
    assert shop.told == once(WorkerLostError, "inline", "signal")


def test_a_hard_time_limit_is_reported_later_too(shop):
    task = shop.failing(KeyError())
    task.apply_async(link_error=shop.errback("inline"))
    (message,) = take(shop.app)
    request = request_of(task, message)
    ticket = request.ticket
    assert claims.claim(ticket.id, ticket.kind, claimed_by=ticket.claimed_by, fifo=False)
    try:
        raise TimeLimitExceeded(1)
    except TimeLimitExceeded:
        info = ExceptionInfo()
    with down(shop.app):  # the pool reports the limit in both ways, and logs their errors
        with suppress(redis.ConnectionError):
            request.on_failure(info)
        with suppress(redis.ConnectionError):
            request.on_timeout(soft=False, timeout=1)
    assert (state(), shop.told) == ("dead", {})
    shop.work()
    assert shop.told == once(TimeLimitExceeded, "inline", "signal")


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("is_dispatcher_first", [False, True])
def test_a_rejection_is_reported_once(shop, is_down, is_dispatcher_first):
    """The child ends the call, and then the main process reports the failure."""
    task = shop.failing(error := Reject("No address.", requeue=False))
    task.apply_async(link_error=shop.errback("inline"))
    (message,) = take(shop.app)
    request = request_of(task, message)
    testing.drain(raise_errors=False)
    Operation.objects.update(announced=is_dispatcher_first or None)
    try:
        raise error
    except Reject:
        info = ExceptionInfo()
    with down(shop.app) if is_down else nullcontext(), suppress(redis.ConnectionError):
        request.on_failure(info)
    shop.work()
    assert (state(), shop.told) == ("dead", once(Reject, "inline", "signal"))
