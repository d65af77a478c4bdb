"""A worker meets a call that newer code has made, or a plain worker meets a stored call."""

# The names of unused parameters matter here.
# ruff: noqa: ARG002, ARG005

from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from celery import chord, group, signals
from celery.app.trace import build_tracer
from django.db import transaction
from django.db.models.functions import Now

from operations import DatabaseUnavailable, testing
from operations.celery.caller import inserting
from operations.celery.dispatcher import dispatching
from operations.celery.main import consuming, verdicts
from operations.celery.tasks import declaration, missing
from operations.definitions import registry
from operations.models import DeadLetter, Operation
from operations.store.ending import stored_wait
from tests.lab import durable as celery_tasks
from tests.lab.durable.echo_app import app, declare, echo, take, tasks_in
from tests.lab.durable.worker_child import child
from tests.lab.jobs import is_waiting

__all__ = ["app", "child", "echo"]

pytestmark = pytest.mark.usefixtures("own_kinds")


def remove(task):
    """Go back to the code that lacks this task."""
    del task.app.tasks[task.name]
    registry._kinds.pop(f"celery:{task.name}", None)
    declaration.tasks.pop(f"celery:{task.name}", None)


def calls_of_new():
    return Operation.objects.filter(kind="celery:new")


CANVASES = {
    "chain": lambda old, new: (old | old.clone() | new).delay(),
    "link": lambda old, new: old.apply_async(link=new),
    "link of a link": lambda old, new: old.apply_async(link=old.clone().set(link=[new])),
    "group in a chain": lambda old, new: (old | group(old.clone(), new)).delay(),
    "body": lambda old, new: chord([old, old.clone()])(new),
    "later body": lambda old, new: (old | chord([old.clone(), old.clone()], new)).delay(),
}


@pytest.mark.parametrize("canvas", CANVASES)
def test_a_later_call_of_a_new_task_is_stored_and_goes_to_its_queue(app, child, broker, canvas):
    app.conf.result_backend = broker.url
    new = declare(app, "new")
    CANVASES[canvas](declare(app).si(), new.si("it"))
    remove(new)
    for _ in range(4):
        for call in Operation.objects.filter(kind="celery:echo", state="pending"):
            child._deliver(call.pk, call.kind)
    assert "new" not in tasks_in(take(app))
    assert registry.find("celery:new") is None
    assert calls_of_new().get().state == "pending"

    app.conf.task_routes = {"new": {"queue": "mail"}}
    app.amqp.flush_routes()
    app.amqp.router = app.amqp.Router()
    declaration.declare(declare(app, "new", sekali={"atomic": True}))
    dispatching._send({"celery:new"})
    assert [each.payload[0] for each in take(app, "mail")] == [["it"]]
    child.work()
    assert calls_of_new().get().state == "done"


def test_an_errback_of_a_new_task_is_stored_with_its_chosen_queue(app, child):
    new, fail = declare(app, "new"), celery_tasks.declare(app, lambda: 1 / 0, name="fail")
    fail.apply_async(link_error=new.si().set(queue="urgent"))
    remove(new)
    child._deliver(Operation.objects.get().pk, "celery:fail")
    assert calls_of_new().get().queue == "urgent"


def test_the_body_of_a_polled_chord_is_marked(app, echo):
    body = echo.si()
    app.send_task("celery.chord_unlock", ("group", body))
    assert missing.is_marked(app, body.options)


@pytest.mark.parametrize("whose", ["another service's", "excluded", "another deployment's"])
def test_any_other_link_stays_a_plain_message(app, child, echo, settings, whose):
    new = declare(app, "new", sekali=whose != "excluded")
    if whose == "another service's":
        remove(new)
    echo.apply_async(link=app.signature("new"))
    if whose != "another service's":
        remove(new)
    if whose == "another deployment's":
        settings.SEKALI_DEPLOYMENT = "billing"
        Operation.objects.update(deployment="billing")
    child._deliver(Operation.objects.get().pk, "celery:echo")
    assert tasks_in(take(app)) == ["echo", "new"]
    assert not calls_of_new().exists()


def test_a_new_tasks_message_from_an_outage_is_stored(app):
    new, as_celery = declare(app, "new"), mock.Mock()
    outage = mock.patch.object(inserting, "insert", side_effect=DatabaseUnavailable)
    with outage, transaction.atomic():
        transaction.on_commit(new.delay)
    remove(new)
    (message,) = take(app)
    message.ack_log_error = mock.Mock()
    consuming._on_unknown_task(mock.Mock(app=app), as_celery, None, message, KeyError("new"))
    assert stored_wait.of(calls_of_new().get()).code == "not_on_worker"
    assert (message.ack_log_error.call_count, as_celery.call_count) == (1, 0)


def call_with_channel(app, function, **options):
    function.__name__ = "notify"  # Celery can't take a lambda's name
    task = app.task(name="notify", shared=False, lazy=False, **options)(function)
    build_tracer(task.name, task, app=app)
    app.send_task("notify", [1], {"channel": "sms"})
    return task


def attempt(child):
    Operation.objects.update(not_before=Now(), due_at=Now())
    child._deliver(Operation.objects.get().pk, "celery:notify")
    return Operation.objects.get()


async def awaited(pk): ...


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (lambda pk: None, {}),
        (lambda pk, channel, text: None, {}),
        (lambda self, pk: None, {"bind": True}),
        (lambda pk: None, {"sekali": {"atomic": True, "resource": "user:{pk}"}}),
        (lambda pk: None, {"autoretry_for": (Exception,)}),
        (transaction.atomic(lambda pk: None), {}),
        (awaited, {}),
    ],
    ids=["unknown", "missing", "bound", "atomic", "autoretry", "Django's decorator", "async"],
)
@pytest.mark.usefixtures("locks")
def test_unfit_arguments_wait_for_newer_code(app, child, function, options):
    task = call_with_channel(app, function, **options)
    for _ in range(2):
        assert is_waiting(call := attempt(child))
        assert "The arguments don't fit the task on this worker" in call.deferred_why
        assert call.epoch is None  # the call can still expire
    remove(task)
    declaration.declare(declare(app, "notify"))
    assert attempt(child).state == "done"


def test_unfit_arguments_wait_only_until_the_limit(app, child, settings):
    call_with_channel(app, lambda pk: None)
    attempt(child)
    Operation.objects.update(deferred_since=Now() - timedelta(hours=2))
    assert attempt(child).state == "dead"
    letter = DeadLetter.objects.get()
    assert letter.error_type == "DeferredTooLong"
    assert "unexpected keyword argument 'channel'" in letter.message


def test_a_type_error_of_the_function_fails_at_once(app, child):
    call_with_channel(app, lambda pk, channel: len(channel=channel))
    assert attempt(child).state == "dead"
    assert DeadLetter.objects.get().error_type == "TypeError"


def test_unfit_arguments_fail_at_once_if_the_task_turns_their_check_off(app, child):
    call_with_channel(app, lambda pk: None, typing=False)
    assert attempt(child).state == "dead"
    assert DeadLetter.objects.get().error_type == "TypeError"


def test_unfit_arguments_fail_a_test_at_once(app):
    task = call_with_channel(app, lambda pk: None)
    with pytest.raises(TypeError, match="channel"):
        testing.drain()
    with pytest.raises(TypeError, match="channel"):
        task.apply([1], {"channel": "sms"}, throw=True)


def test_a_base_class_may_take_an_argument(app, child):
    class Base(app.Task):
        def __call__(self, pk, channel):
            return super().__call__(pk)

    call_with_channel(app, lambda self, pk: None, base=Base, bind=True)
    assert attempt(child).state == "done"


def test_a_receiver_may_take_an_argument(app, child):
    def take_channel(kwargs, **_):
        del kwargs["channel"]

    task = call_with_channel(app, lambda pk: None)
    signals.task_prerun.connect(take_channel, sender=task)
    try:
        assert attempt(child).state == "done"
    finally:
        signals.task_prerun.disconnect(take_channel, sender=task)


@pytest.mark.parametrize("eta", [None, "2020-01-01T00:00:00+00:00"])
def test_only_a_durable_worker_removes_the_eta_of_a_stored_call(app, echo, eta):
    before = datetime.now(UTC)
    echo.apply_async(eta=eta, expires=3600)
    (message,) = take(app)
    held_until = datetime.fromisoformat(message.headers["eta"])
    assert before <= held_until - timedelta(minutes=10) <= datetime.now(UTC)
    for _ in range(2):
        assert verdicts.judge(echo, message) is verdicts.Verdict.RUN
        assert message.headers["eta"] == eta


def test_a_call_that_would_expire_meanwhile_is_not_held(app, echo):
    echo.apply_async(expires=300)
    assert [each.headers["eta"] for each in take(app)] == [None]


@pytest.mark.parametrize(
    ("options", "is_held"),
    [
        ({"visibility_timeout": 601}, True),
        ({"visibility_timeout": 600}, False),
        ({"predefined_queues": {"celery": {"url": "https://sqs.example/celery"}}}, False),
    ],
)
def test_a_message_that_the_broker_may_deliver_again_is_not_held(app, echo, options, is_held):
    app.conf.broker_transport_options = options
    echo.delay()
    assert [bool(each.headers["eta"]) for each in take(app)] == [is_held]
