"""``delay_on_commit()`` makes its call just before the commit, with the context of its caller."""

import asyncio
import pickle
import sys
import threading
from contextlib import suppress
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from celery import signals
from celery.contrib.django.task import DjangoTask
from celery.exceptions import SoftTimeLimitExceeded
from django.contrib.auth.models import Group, User
from django.db import DatabaseError, connection, transaction
from django.db.models import F
from django.test import TestCase
from django.utils import timezone
from kombu.exceptions import EncodeError

from operations import NotAccepting, QuotaUsedUp, operation, testing
from operations.celery.dispatcher import dispatching
from operations.engine.attempts import executor
from operations.models import Operation
from operations.store.controls import kind_controls
from tests.lab import durable as celery_tasks
from tests.lab.accepting import operator
from tests.lab.durable.callers import app, echo, either, sent, sql
from tests.lab.durable.echo_app import resend, take

pytestmark = pytest.mark.slow

__all__ = ["app", "echo", "either"]


@pytest.fixture
def before_publish():
    """Connects a receiver to Celery's signal, which is sent while the call is made."""
    receivers = []

    def connect(function):
        receivers.append(lambda **_: function())
        signals.before_task_publish.connect(receivers[-1])

    yield connect
    for receiver in receivers:
        signals.before_task_publish.disconnect(receiver)


def test_times_count_from_the_commit(either):
    with transaction.atomic():
        either.apply_async_on_commit([1], expires=60)
        either.apply_async_on_commit([2], countdown=60)
        earliest = timezone.now() + timedelta(seconds=60)
    messages = take(either.app)
    assert datetime.fromisoformat(messages[0].headers["expires"]) >= earliest
    if either.sekali:
        eta = Operation.objects.latest("seq").payload["celery"]["eta"]
    else:
        eta = messages[1].headers["eta"]
    assert datetime.fromisoformat(eta) >= earliest


@pytest.mark.quick
def test_a_call_keeps_its_place_among_the_hooks(either):
    seen = []
    with transaction.atomic():
        for number in (1, 2):
            transaction.on_commit(lambda: seen.append(sent(either.app)))
            either.delay_on_commit(number)
        with transaction.atomic():
            either.delay_on_commit(3)
            transaction.set_rollback(True)
    assert [*seen, sent(either.app)] == [[], [1], [2]]
    assert Operation.objects.count() == (2 if either.sekali else 0)


def test_a_unique_call_with_a_list_commits_with_its_transaction(app):
    options = {"base": DjangoTask, "sekali": {"unique": "{order}"}}
    task = celery_tasks.declare(app, lambda order, _fields: order, name="indexes", **options)
    with suppress(SystemExit), transaction.atomic():
        transaction.on_commit(sys.exit)
        task.delay_on_commit(7, ["price"])
    assert Operation.objects.get().payload["args"] == [7, ["price"]]


@pytest.mark.quick
def test_a_test_that_never_commits_finds_and_runs_its_calls(app):
    ran = []
    task = celery_tasks.declare(
        app, lambda ids: ran.append(sum(ids)), name="notes", base=DjangoTask
    )
    with transaction.atomic():
        task.delay_on_commit(ids := [1])
        assert testing.enqueued(task) == [{"args": [[1]], "kwargs": {}}]
        ids.append(2)
        task.delay_on_commit([4])
        testing.drain()
        transaction.set_rollback(True)
    assert ran == [1 + 2, 4]


def test_a_hook_that_a_test_has_run_makes_no_second_call(echo):
    with transaction.atomic():
        with TestCase.captureOnCommitCallbacks(execute=True):
            echo.delay_on_commit(1)
        assert len(testing.enqueued(echo)) == 1
        transaction.set_rollback(True)


class Tenant:
    """Like django-tenants, it keeps its state outside of context variables."""

    current = threading.local()

    def scope(self):
        return getattr(self.current, "name", "")

    def capture(self):
        return self.scope()


def test_the_call_has_the_tenant_that_its_caller_has_left(echo, settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    with transaction.atomic():
        Tenant.current.name = "acme"
        echo.delay_on_commit()
        del Tenant.current.name
    assert Operation.objects.values_list("scope", "captured").get() == ("acme", {"Tenant": "acme"})


def test_the_call_has_the_parent_that_has_returned(app_with_db):
    options = {"base": DjangoTask}
    parents = []
    child = celery_tasks.declare(
        app_with_db, lambda self, _: parents.append(self.request.parent_id), bind=True, **options
    )
    parent = celery_tasks.declare(
        app_with_db, lambda: child.delay_on_commit(1), name="parent", sekali={"atomic": True}
    )
    result = parent.delay()
    testing.drain()
    assert (parents, len(result.children)) == ([result.id], 1)


def test_a_receiver_that_changes_the_arguments_is_called_once(either, before_publish):
    ids = []
    before_publish(lambda: ids.append(len(ids)))
    with transaction.atomic():
        either.delay_on_commit(ids)
    assert sent(either.app) == [[0]]


@pytest.mark.parametrize("name", ["shown", None])
def test_an_object_is_sent_once_as_an_earlier_hook_has_left_it(either, name):
    group = Group(name=name)  # without a name, its repr() raises
    with transaction.atomic():
        transaction.on_commit(lambda: setattr(group, "id", 7))
        either.apply_async_on_commit([group], serializer="pickle")
    (message,) = take(either.app)
    assert pickle.loads(message.body)[0][0].id == 7  # noqa: S301
    assert Operation.objects.count() == (1 if either.sekali else 0)


def test_celerys_own_error_comes_after_the_commit(either):
    with pytest.raises(EncodeError), transaction.atomic():
        Group.objects.create(name="kept")
        either.delay_on_commit(lambda: None)
    assert Group.objects.filter(name="kept").exists()


@pytest.fixture
def refused(echo):
    echo.delay()  # the task becomes a kind
    kind_controls.change("celery:echo", operator(), reason="test", accepting=False)
    return echo


@pytest.mark.quick
def test_a_refusal_prevents_the_commit(refused):
    with pytest.raises(NotAccepting), transaction.atomic():
        Group.objects.create(name="lost")
        refused.delay_on_commit()
    assert not Group.objects.filter(name="lost").exists()


@pytest.mark.quick
def test_a_refusal_can_be_caught_at_the_call(refused):
    with transaction.atomic():
        Group.objects.create(name="kept")
        with pytest.raises(NotAccepting):
            refused.delay_on_commit()
    assert Group.objects.filter(name="kept").exists()
    assert Operation.objects.count() == 1


def test_neither_an_earlier_call_nor_a_known_key_is_refused(echo):
    echo.apply_async([1], key="known")
    with transaction.atomic():
        echo.delay_on_commit(2)
        kind_controls.change("celery:echo", operator(), reason="test", accepting=False)
        echo.apply_async_on_commit([1], key="known")
    assert sent(echo.app) == [1, 2]


@pytest.mark.parametrize("quota", ["SEKALI_OWNER_OPEN", "SEKALI_OWNER_DAILY"])
def test_a_used_up_quota_can_be_caught_at_the_call(echo, settings, quota):
    setattr(settings, quota, 3)
    owner = User.objects.create(username="owner")
    echo.apply_async([1], owner=owner)
    with transaction.atomic():
        for number in (2, 3):
            echo.apply_async_on_commit([number], owner=owner)
        with pytest.raises(QuotaUsedUp), transaction.atomic():
            echo.apply_async_on_commit([4], owner=owner)
    assert (sent(echo.app), Operation.objects.count()) == ([1, 2, 3], 3)


def test_a_call_keeps_its_place_on_a_resource_and_its_times_count_from_the_commit(app):
    ran = []
    options = {"base": DjangoTask, "sekali": {"resource": "account", "order": "fifo"}}
    task = celery_tasks.declare(app, lambda what: ran.append(str(what)), name="syncs", **options)
    with transaction.atomic():
        task.apply_async_on_commit(["create"], expires=600)
        task.delay("delete")
        earliest = timezone.now() + timedelta(seconds=600)
    assert Operation.objects.earliest("seq").expires_at >= earliest
    testing.drain()
    assert ran == ["create", "delete"]


@pytest.mark.parametrize(("is_undone", "state"), [(False, "cancelled"), (True, "pending")])
def test_revoke_finds_a_call_of_its_transaction(echo, is_undone, state):
    with transaction.atomic():
        echo.apply_async_on_commit([1], task_id="first", countdown=600)
        echo.apply_async_on_commit([2], task_id="second", countdown=600)
        with transaction.atomic():
            echo.AsyncResult("first").revoke()
            transaction.set_rollback(is_undone)
    found = [(row.task_id, row.state) for row in Operation.objects.order_by("seq")]
    assert found == [("first", state), ("second", "pending")]


@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
def test_a_call_beside_an_event_loop_waits_for_the_commit(echo, monkeypatch, way):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    early = []

    async def cell():
        try:
            with transaction.atomic():
                transaction.on_commit(lambda: early.extend(sent(echo.app)))
                getattr(echo, way)(1)
        finally:
            connection.close()

    asyncio.run(cell())
    assert (early, sent(echo.app)) == ([], [1])


def test_arguments_are_encoded_once_unless_a_hook_can_change_them(echo):
    encodings = []

    class Counted:
        def __json__(self):
            encodings.append("json")

        def __reduce__(self):
            encodings.append("pickle")
            return int, ()

    with transaction.atomic():
        echo.delay(0)
        echo.delay_on_commit(Counted())
        echo.delay_on_commit(Counted())
        transaction.on_commit(print)
    assert encodings == ["json", "json"]


def test_a_handler_whose_call_is_refused_is_retried(refused):
    @operation("calls")
    def job() -> None:
        refused.delay_on_commit()

    executor.execute(job.enqueue().id, "calls", process="test/1")
    assert Operation.objects.values_list("state", "attempts").get(kind="calls") == ("pending", 1)


def test_a_soft_time_limit_during_the_call_prevents_the_commit(echo):
    def interrupt(*_args, **_options):
        raise SoftTimeLimitExceeded

    echo.app.conf.task_routes = [interrupt]
    with pytest.raises(SoftTimeLimitExceeded), transaction.atomic():
        Group.objects.create(name="lost")
        echo.delay_on_commit()
    assert not Group.objects.filter(name="lost").exists()


@pytest.mark.parametrize(
    ("receiver", "error"), [(lambda: sql("SELECT 1/0"), DatabaseError), (sys.exit, SystemExit)]
)
def test_a_call_that_prevents_the_commit_says_so(echo, before_publish, receiver, error):
    before_publish(receiver)
    with pytest.raises(error), transaction.atomic():
        Group.objects.create(name="lost")
        echo.delay_on_commit()
    assert transaction.get_autocommit()
    assert not Group.objects.filter(name="lost").exists()
    assert (take(echo.app), Operation.objects.count()) == ([], 0)


@pytest.mark.parametrize(
    ("way", "seconds", "resent"),
    [("delay_on_commit", 120, 0), ("delay_on_commit", 200, 1), ("delay", 20, 1)],
)
def test_a_call_waits_minutes_for_an_earlier_hook(echo, monkeypatch, way, seconds, resent):
    def upload():
        Operation.objects.update(due_at=F("due_at") - timedelta(seconds=seconds))
        assert resend() == resent

    monkeypatch.setattr(dispatching, "_memory", dispatching._Memory())
    with transaction.atomic():
        transaction.on_commit(upload)
        getattr(echo, way)(1)
    assert sent(echo.app) == [1] * (1 + resent)


def test_a_call_before_any_slow_hook_is_soon_sent_again(echo):
    with transaction.atomic():
        echo.delay_on_commit(1)
        echo.delay_on_commit(2)
        transaction.on_commit(print)
    assert not Operation.objects.filter(due_at__gt=timezone.now() + timedelta(seconds=20))


def declare_unique(app, **options):
    return celery_tasks.declare(
        app, lambda order, ids: (order, ids), name="indexes", base=DjangoTask, sekali=options
    )


def lists_of(task):
    return [call["args"][1] for call in testing.enqueued(task)]


@pytest.mark.parametrize("is_committed", [True, False], ids=["commit", "test"])
def test_a_changed_list_spares_a_call_of_the_transaction_that_has_joined(app, is_committed):
    task = declare_unique(app, unique="{ids}")
    with transaction.atomic():
        transaction.on_commit(lambda: ids.append(2))
        task.delay_on_commit(7, ids := [1])
        task.delay_on_commit(7, [1])
        if not is_committed:
            assert lists_of(task) == [[1]]
            ids.append(2)
            assert lists_of(task) == [[1], [1, 2]]
            transaction.set_rollback(True)
    assert [each.payload[0][1] for each in take(app)] == [[1], [1, 2]] * is_committed


@pytest.mark.parametrize(
    "options",
    [
        {"unique": "{ids}"},
        {"unique": "{order}"},
        {"unique": "{order}", "debounce": timedelta(minutes=1)},
    ],
)
def test_a_changed_list_spares_a_call_that_has_joined_after_the_commit(app, options):
    task, joined = declare_unique(app, **options), []
    with transaction.atomic():
        transaction.on_commit(lambda: joined.append(task.delay(7, [1])))
        transaction.on_commit(lambda: ids.append(2))
        task.delay_on_commit(7, ids := [1])
    assert lists_of(task) == [[1], [1, 2]]
    assert Operation.objects.earliest("seq").payload["celery"]["id"] == joined[0].id


def test_a_test_finds_only_the_full_lists_of_unique_calls(app):
    task, lists = declare_unique(app, unique="{ids}"), [[], [], []]
    with transaction.atomic():
        for ids in lists:
            task.delay_on_commit(7, ids)
        assert lists_of(task) == [[]]
        for ids, number in zip(lists, (1, 2, 1), strict=True):
            ids.append(number)
        assert lists_of(task) == [[1], [2]]


def test_a_change_that_comes_too_late_is_logged(echo, caplog):
    with transaction.atomic():
        transaction.on_commit(testing.drain)
        transaction.on_commit(lambda: ids.append(2))
        echo.delay_on_commit(ids := [1])
    assert Operation.objects.get().state == "done"
    assert "task_not_corrected" in caplog.text


def test_a_call_that_the_dispatcher_has_sent_meanwhile_is_not_made_again(echo, caplog):
    def slow_hook():
        Operation.objects.update(due_at=timezone.now(), not_before=timezone.now(), asleep=False)
        dispatching.step()
        ids.append(2)

    with transaction.atomic():
        transaction.on_commit(slow_hook)
        echo.apply_async_on_commit([ids := [1]], countdown=60)
    assert sent(echo.app) == [[1]]
    assert Operation.objects.get().payload["args"] == [[1]]
    assert "task_not_corrected" in caplog.text


class Basket(SimpleNamespace):
    """Only its total is sent, and its ``repr()`` shows nothing."""

    __repr__ = object.__repr__

    def __json__(self):
        return self.total


@pytest.mark.parametrize(
    "hook",
    [
        lambda values: setattr(values[0], "cache", 1),
        lambda values: values.append(values.pop().lower()),
    ],
    ids=["cache", "equal string"],
)
def test_a_change_that_is_not_sent_repeats_no_unique_call(app, hook):
    task, values = declare_unique(app, unique="{order}"), [Basket(total=1), "paid", "paid"]
    with transaction.atomic():
        transaction.on_commit(lambda: hook(values))
        task.delay_on_commit(7, values)
    assert lists_of(task) == [[1, "paid", "paid"]]


def test_a_receiver_of_a_later_call_repeats_no_unique_call(app, before_publish):
    task, ids = declare_unique(app, unique="{order}"), []
    before_publish(lambda: ids.append(len(ids)))
    with transaction.atomic():
        task.delay_on_commit(7, ids)
        task.delay_on_commit(8, ids)
    assert lists_of(task) == [[0], [0, 1]]


def test_a_hook_changes_an_object_that_cannot_be_pickled(either):
    basket = Basket(total=1, lock=threading.Lock())
    with transaction.atomic():
        transaction.on_commit(lambda: setattr(basket, "total", 2))
        either.delay_on_commit(basket)
    assert sent(either.app) == [2]


@pytest.mark.parametrize("others", [0, 20])
def test_unique_calls_are_stored_in_one_order_and_sent_in_their_own(app, echo, others):
    """Commits that lock the same values in opposite orders would make extra calls."""
    options = {"name": "digest", "base": DjangoTask, "sekali": {"unique": "{user}"}}
    task = celery_tasks.declare(app, lambda user: user, **options)
    with transaction.atomic():
        for user in "cab":
            task.delay_on_commit(user)
        for number in range(others):
            echo.delay_on_commit(number)
    rows = Operation.objects.filter(kind="celery:digest").order_by("seq")
    assert [row.payload["user"] for row in rows] == list("abc")
    assert [each.decode()[0][0] for each in take(app)] == [*"cab", *range(others)]


def test_sorting_unique_calls_keeps_a_fifo_order_and_the_last_arguments(app):
    def book(entry, version):
        pass

    options = {"unique": "{entry}", "debounce": 600, "resource": "ledger", "order": "fifo"}
    task = celery_tasks.declare(app, book, base=DjangoTask, sekali=options)
    with transaction.atomic():
        for call in ["c", 1], ["a", 3], ["a", 2], ["b", 1]:
            task.delay_on_commit(*call)
    stored = [row.payload["args"] for row in Operation.objects.order_by("seq")]
    assert stored == [["c", 1], ["a", 2], ["b", 1]]
