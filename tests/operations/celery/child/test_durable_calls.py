"""What a durable task gains in a project without a result backend."""

import asyncio
import copy
import math
from datetime import timedelta
from unittest import mock

import pytest
from celery import beat
from celery.app.control import Control
from celery.exceptions import Reject, TaskRevokedError
from celery.result import EagerResult
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.utils import translation

from operations import KeyReused, NotAccepting, operation, testing
from operations.celery.tasks import declaration, differences
from operations.models import DeadLetter, Operation
from operations.operators.diagnostics.figures import kind_history
from operations.operators.diagnostics.figures.history import progress_text
from operations.store.controls.load_shedding import LoadShedding

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


@pytest.fixture
def app(app_with_db):
    return app_with_db


@pytest.fixture
def task(app):
    def declare(**options):
        return app.task(shared=False, lazy=False, **options)

    return declare


@pytest.fixture
def add(task):
    return task(name="add")(plus)


def plus(x, y=1):
    return x + y


def test_a_call_commits_with_its_caller(add):
    with transaction.atomic():
        add.delay(1)
        transaction.set_rollback(True)
    result = add.delay(1, y=2)
    assert (Operation.objects.get(pk=result.id).state, result.state) == ("pending", "PENDING")
    with pytest.raises(RuntimeError, match="inside the transaction"):
        result.get(timeout=1)
    testing.drain()
    assert (result.get(), copy.copy(result).state) == (3, "SUCCESS")


def test_a_backlog_refuses_operations_but_no_tasks(add, settings, monkeypatch):
    monkeypatch.setattr("operations.store.controls.load_shedding.INTERVAL", 600)  # a refusal lasts
    settings.SEKALI_SHED_DEPTH, control = 2, operation("t.add")(plus)
    for number in range(3):
        add.delay(number)
        control.enqueue(number)
    LoadShedding().update()
    with pytest.raises(NotAccepting):
        control.enqueue(3)
    assert add.delay(3).state == "PENDING"


def test_wrong_arguments_are_refused_as_by_celery(add):
    with pytest.raises(TypeError):
        add.delay(z=1)
    assert not Operation.objects.exists()


def test_a_key_gives_one_operation_and_a_task_id_does_not(add):
    assert add.apply_async([1], key="k") == add.apply_async([1], key="k", countdown=5)
    with pytest.raises(KeyReused):
        add.apply_async([2], key="k")
    for number in (10, 20):
        add.apply_async([number], task_id="sync ü")
    testing.drain()
    assert Operation.objects.filter(state="done").count() == 3
    assert add.AsyncResult("sync ü").get() == 21


@pytest.mark.parametrize(("throws", "state"), [((), "dead"), ((KeyError,), "failed")])
def test_a_failure_is_not_retried(task, throws, state):
    @task(throws=throws)
    def broken():
        raise KeyError("missing")

    result = broken.delay()
    testing.drain(skip_waits=True, raise_errors=False)
    assert Operation.objects.values_list("state", "attempts").get() == (state, 1)
    assert DeadLetter.objects.exists() == (state == "dead")
    with pytest.raises(KeyError, match="missing"):
        result.get()
    assert "in broken" in result.traceback


def test_retries_are_attempts_of_one_operation_and_survive_crashes(task):
    @task(bind=True, max_retries=None)
    def poll(self, seen):
        if self.request.retries < 7:
            raise self.retry([[*seen, self.request.retries]], exc=OSError("down"), countdown=60)
        return seen

    result = poll.delay([])
    testing.drain()
    assert (result.state, repr(result.info)) == ("RETRY", "OSError('down')")
    testing.drain(skip_waits=True, crash=True)
    assert (result.get(), Operation.objects.count()) == (list(range(7)), 1)


@pytest.mark.parametrize(
    ("options", "errors"), [({}, 0), ({"throw": False}, 0), ({"exc": OSError("down")}, 1)]
)
def test_a_retry_counts_as_an_error_only_with_an_exception(task, options, errors):
    @task(bind=True)
    def poll(self):
        self.retry(countdown=60, **options)

    poll.delay()
    testing.drain()
    recent = kind_history.recent()[declaration.kind_of(poll).name]
    assert (recent.attempts, recent.errors) == (1, errors)


@pytest.mark.parametrize(("requeue", "state"), [(True, "SUCCESS"), (False, "FAILURE")])
def test_reject(task, requeue, state):
    errors = [Reject("busy", requeue=requeue)]

    @task(acks_late=True)
    def once():
        if errors:
            raise errors.pop()

    result = once.delay()
    testing.drain(skip_waits=True, raise_errors=False)
    assert result.state == state


@pytest.mark.parametrize(("atomic", "rows"), [(True, {"told"}), (False, {"told", "7"})])
def test_the_transaction_is_optional_and_link_error_outlasts_it(task, atomic, rows):
    @task(sekali={"atomic": atomic, "resource": "order:{order_id}"})
    def refund(order_id):
        Group.objects.create(name=order_id)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1 / 0")

    @task()
    def tell(_id):
        Group.objects.create(name="told")

    refund.apply_async([7], link_error=tell.s())
    assert Operation.objects.get().resource == "order:7"
    testing.drain(raise_errors=False)
    assert set(Group.objects.values_list("name", flat=True)) == rows


def test_an_atomic_task_commits_once(task):
    @task(sekali={"atomic": True})
    def create(name):
        return Group.objects.create(name=name).name

    result = create.delay("once")
    testing.drain(crash=True)
    assert (result.get(), Group.objects.count()) == ("once", 1)


def test_update_state_is_progress(task):
    @task(bind=True)
    def export(self):
        self.update_state(state="PROGRESS", meta={"current": 3, "total": 4})

    result = export.delay()
    testing.drain()
    assert progress_text(Operation.objects.get()) == "3 of 4: PROGRESS"
    assert (result.state, result.result) == ("SUCCESS", None)


def test_the_state_outlasts_an_erased_payload(add):
    result = add.delay(1)
    testing.drain()
    Operation.objects.update(payload={})
    assert result.state == "SUCCESS"


def test_a_result_exists_once_the_call_has_ended(add):
    result = add.delay(1)
    assert not result.exists()
    testing.drain()
    assert (result.exists(), add.AsyncResult("unknown").exists()) == (True, False)


def test_revoke(add):
    result = add.apply_async([1], countdown=60)
    result.revoke()
    assert result.state == "REVOKED"
    with pytest.raises(TaskRevokedError):
        result.get()


def test_control_revoke_cancels_stored_calls_and_broadcasts_all_ids(app, add):
    one, two, spared = (add.delay(number) for number in range(3))
    with mock.patch.object(Control, "broadcast") as broadcast:
        app.control.revoke(one.id, terminate=True)
        app.control.revoke([two.id, "on Celery"])
    sent = [each.kwargs["arguments"]["task_id"] for each in broadcast.mock_calls]
    assert sent == [one.id, [two.id, "on Celery"]]
    testing.drain()
    assert [each.state for each in (one, two, spared)] == ["REVOKED", "REVOKED", "SUCCESS"]


@pytest.mark.django_db(transaction=True)
def test_async_code_may_call_read_and_revoke(add):
    async def view():
        add.delay(0).revoke()
        return add.delay(1)

    async def read(result):
        return result.state, result.get(timeout=10)

    result = asyncio.run(view())
    testing.drain()
    assert asyncio.run(read(result)) == ("SUCCESS", 2)
    assert Operation.objects.filter(state="cancelled").count() == 1


@pytest.mark.parametrize("value", ["a\0b", "\ud800", math.inf, 10**30, b"\xff", {"__type": 1}])
def test_any_value_of_celerys_json_arrives(task, value):
    seen = []

    @task()
    def receive(argument):
        seen.append(argument)

    receive.delay(value)
    testing.drain()
    assert seen == [value]


def test_beat_stores_its_calls(app, add):
    app.conf.beat_schedule = {
        "sum": {"task": "add", "schedule": 60, "args": [1], "options": {"expires": 30}}
    }
    scheduler = beat.Scheduler(app)
    result = scheduler.apply_async(scheduler.schedule["sum"], producer=scheduler.producer)
    assert Operation.objects.get().expires_at
    testing.drain()
    assert result.get() == 2


def test_middleware_covers_hooks_retries_and_chains(settings, task):
    settings.SEKALI_MIDDLEWARE, seen = ["operations.middleware.Locale"], []

    def note(*_):
        seen.append(translation.get_language())

    @task(bind=True, on_success=note)
    def greet(self):
        note()
        if not self.request.retries:
            raise self.retry(countdown=0)

    with translation.override("de"):
        (greet.si() | greet.si()).delay()
    testing.drain(skip_waits=True)
    assert seen == ["de"] * 6


@pytest.mark.parametrize(("url", "priority"), [("redis://", -3), ("amqp://", 3)])
def test_options_of_a_call(app, add, url, priority):
    app.conf.broker_url = url  # never connected to, since the test doesn't commit
    add.apply_async([1], countdown=60, expires=120, priority=3, queue="urgent")
    row = Operation.objects.get()
    assert (row.kind, row.queue, row.priority) == ("celery:add", "urgent", priority)
    assert row.expires_at - row.run_after == timedelta(seconds=60)


def test_eager_mode_and_direct_calls_need_no_database(app, add, django_assert_num_queries):
    app.conf.task_always_eager = True
    with django_assert_num_queries(0), mock.patch.object(connection, "vendor", "sqlite"):
        with pytest.warns(RuntimeWarning, match="ignores its key"):
            result = add.apply_async([1], key="k")
        assert isinstance(result, EagerResult)
        assert result.get() == add(1) == add.apply([1]).get() == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sekali": {"queues": ["urgent"]}}, "no option 'queues'"),
        ({"sekali": {"keep_arguments": 3600}}, "keep_arguments takes a timedelta"),
        ({"sekali": {"max_retries": 1}}, "no option 'max_retries'"),
        ({"sekali": {"resource": "{z}"}}, "names 'z'"),
        ({"sekali": {"unique": True}}, "unique takes a string"),
        ({"sekali": {"resource": "{x"}}, "resource takes a string"),
        ({"sekali": {"personal": 1}}, "personal takes a list"),
    ],
)
def test_what_cannot_work_is_refused(task, options, message):
    add = task(**options)(plus)
    with pytest.raises(ImproperlyConfigured, match=message):
        declaration.declare(add)
    assert message in differences.describe(add)["differences"][0]


def test_a_task_can_stay_on_celery(task):
    add = task(sekali=False)(plus)
    add.delay(1)
    assert not Operation.objects.exists()
    assert not differences.describe(add)["durable"]
