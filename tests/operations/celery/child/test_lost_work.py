"""An atomic call catches an error that has broken its transaction."""

import asyncio
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import current_task
from celery.contrib.django.task import DjangoTask
from celery.exceptions import Ignore
from django.contrib.auth.models import Group
from django.db import Error, IntegrityError, connection, transaction
from django.db.transaction import TransactionManagementError

from operations import current_claim, testing
from operations.celery.tasks import broken_transactions
from operations.models import Attempt, DeadLetter, Operation
from tests.lab.durable import shop_project
from tests.lab.durable.worker_child import child
from tests.lab.jobs import Operations, fresh
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

__all__ = ["child"]


class Worker:
    """Runs atomic tasks as ``celery worker`` does."""

    def __init__(self, child):
        self.app, self.jobs = child.app, child
        self.other = self.declare("other", lambda: None)
        Group.objects.create(name="taken")

    def declare(self, name, function, **options):
        options = {"base": DjangoTask, "sekali": {"atomic": True}, **options}

        @self.app.task(name=name, shared=False, lazy=False, **options)
        def task(*_):
            return function()

        return task

    def run(self, *actions, link=None, **options):
        """Make one attempt at a task that takes these actions, and return its row."""
        task = self.declare("work", lambda: [act(self) for act in actions] and None, **options)
        return self.jobs.attempt(Operation.objects.get(pk=task.apply_async(link=link).id))


@pytest.fixture
def worker(child):
    return Worker(child)


def names():
    return {*Group.objects.filter(name__startswith="new").values_list("name", flat=True)}


def raw(text):
    return lambda _: connection.cursor().execute(text)


def write(_=None):
    Group.objects.create(name="new")


def duplicate(_=None):
    with suppress(IntegrityError):
        Group.objects.create(name="taken")


def bad_value(_):
    with suppress(ValueError):
        Group(pk="no number").save()


def raw_error(_):
    with suppress(Error):
        connection.cursor().execute("SELECT 1 / 0")


def refused_query(_):
    with suppress(Error):
        Group.objects.get_or_create(name="new")


def ignore(_):
    raise Ignore


def replace(worker):
    raise current_task.replace(worker.other.si())


def in_savepoint(action):
    def act(worker):
        with transaction.atomic():
            action(worker)

    return act


def undone(action):
    return in_savepoint(lambda worker: (action(worker), transaction.set_rollback(True)))


def copy(_):
    with connection.cursor() as cursor, cursor.copy("COPY auth_group (name) FROM STDIN") as rows:
        rows.write_row(["new"])


def call(worker):
    worker.other.delay()


def roll_back(_):
    transaction.set_rollback(True)


LOSSES = {
    "write": (write, duplicate),
    "nothing else": (duplicate,),
    "bad value": (write, bad_value),
    "raw error": (write, raw_error),
    "COPY": (copy, duplicate),
    "function": (raw("SELECT lo_create(0)"), duplicate),
    "rollback of a savepoint only": (write, undone(print), duplicate),
    "refused query": (duplicate, refused_query),
    "call": (call, duplicate),
    "later call": (duplicate, call),
    "ignore": (write, duplicate, ignore),
    "replace": (write, duplicate, replace),
}


@pytest.mark.parametrize(
    "case", [pytest.param(n, marks=[pytest.mark.quick] * (n == "write")) for n in LOSSES]
)
def test_a_call_whose_transaction_is_broken_fails(worker, case):
    row = worker.run(*LOSSES[case])
    letter = DeadLetter.objects.get()
    assert (row.state, letter.error_type) == ("dead", "TransactionManagementError")
    assert "its own 'with transaction.atomic():'" in letter.message
    assert "get_or_create()" in letter.message
    assert (names(), Operation.objects.count()) == (set(), 1)


@pytest.mark.parametrize("case", ["write", "later call", "ignore"])
def test_control_an_unnoticed_loss_is_done_without_its_rows(worker, monkeypatch, case):
    monkeypatch.setattr(broken_transactions, "error_of", lambda *_: None)
    assert (worker.run(*LOSSES[case]).state, names()) == ("done", set())


@pytest.mark.parametrize("actions", [(write, roll_back), (write, duplicate, roll_back)])
def test_a_call_may_ask_for_its_rollback(worker, actions):
    assert (worker.run(*actions).state, names()) == ("done", set())


def test_a_savepoint_around_the_query_keeps_the_other_work(worker):
    def carefully(_):
        with suppress(IntegrityError), transaction.atomic():
            Group.objects.create(name="taken")

    assert (worker.run(write, carefully).state, names()) == ("done", {"new"})


def test_django_silently_undoes_an_inner_block_in_which_an_error_is_caught(worker):
    inner = in_savepoint(lambda _: (write(), duplicate()))
    assert (worker.run(inner).state, names()) == ("done", set())


async def directly(task):
    task.delay()


async def on_a_thread(task):
    await sync_to_async(task.delay)()


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("send", [directly, on_a_thread])
@pytest.mark.parametrize("runner", ["asyncio.run", "async_to_sync"])
def test_a_call_from_a_coroutine_shares_the_tasks_transaction(worker, runner, send, commits):
    def in_loop(worker):
        if runner == "asyncio.run":
            asyncio.run(send(worker.other))
        else:
            async_to_sync(send)(worker.other)

    assert worker.run(in_loop, write if commits else roll_back).state == "done"
    assert Operation.objects.filter(kind="celery:other").count() == commits


def test_half_a_bulk_create_is_a_loss(worker):
    def in_two_parts(_):
        with suppress(IntegrityError):
            Group.objects.bulk_create([Group(name="new"), Group(name="taken")], batch_size=1)

    assert worker.run(in_two_parts).state == "dead"
    assert "IntegrityError" in DeadLetter.objects.get().traceback


def test_the_letter_shows_the_first_error_of_a_loop(worker):
    def create_many(_):
        for number in range(30):
            with suppress(Error):
                Group.objects.create(name=f"new {number}")

    worker.run(duplicate, create_many)
    traceback = DeadLetter.objects.get().traceback
    assert "IntegrityError" in traceback
    assert "You can't execute queries" not in traceback


def test_the_letter_shows_no_error_of_an_earlier_call(worker):
    with transaction.atomic():
        duplicate()

    def without_a_query(_):
        with suppress(KeyError), transaction.atomic(savepoint=False):
            raise KeyError

    assert worker.run(write, without_a_query).state == "dead"
    assert "IntegrityError" not in DeadLetter.objects.get().traceback


def test_autoretry_for_applies_and_drops_the_replacement(worker):
    def first_time(worker):
        if not current_task.request.retries:
            duplicate()
            replace(worker)

    retrying = {"autoretry_for": (TransactionManagementError,), "default_retry_delay": 0}
    row = worker.run(write, first_time, **retrying)
    assert (row.state, Operation.objects.count()) == ("pending", 1)
    assert (worker.jobs.attempt(row).state, names()) == ("done", {"new"})


@pytest.mark.parametrize("throw", [True, False])
def test_a_call_that_has_asked_for_a_retry_gets_it(worker, throw):
    worker.run(write, duplicate, lambda _: current_task.retry(countdown=60, throw=throw))
    assert Operation.objects.filter(state="pending").count() == 1
    assert not DeadLetter.objects.exists()


@pytest.mark.parametrize(("actions", "is_sent"), [((), True), ((duplicate,), False)])
def test_the_link_follows_only_a_call_that_has_committed(worker, actions, is_sent):
    worker.run(write, *actions, link=worker.other.si())
    assert Operation.objects.filter(kind="celery:other").exists() == is_sent


def test_the_writes_of_on_failure_stay(worker):
    worker.run(write, duplicate, on_failure=lambda *_: Group.objects.create(name="new failure"))
    assert names() == {"new failure"}


def test_a_direct_call_of_the_task_itself_is_not_judged(worker):
    def once_more(_):
        if names():
            duplicate()
        else:
            write()
            current_task()
            transaction.set_rollback(True)

    assert worker.run(once_more).state == "done"


def test_under_drain_the_error_has_the_same_message(worker):
    worker.declare("work", lambda: write() or duplicate()).delay()
    with pytest.raises(TransactionManagementError, match="get_or_create"):
        testing.drain()


@pytest.mark.parametrize("fault", [duplicate, bad_value])
@pytest.mark.parametrize("job", ["operation", "step"])
def test_an_operation_or_a_step_always_fails(child, job, fault):
    Group.objects.create(name="taken")

    def work():
        write()
        fault(None)

    def with_step():
        current_claim().step("work", work)

    jobs = Operations() if job == "operation" else child
    declared = jobs.declare()(work) if job == "operation" else jobs.declare(steps=True)(with_step)
    jobs.attempt(row := jobs.call(declared))
    assert (fresh(row).state != "done", names()) == (True, set())
    assert Attempt.objects.get().error_type == "TransactionManagementError"


SWEEP = """
from contextlib import suppress
from django.db.models.expressions import RawSQL

@shared_task(soft_time_limit=5, time_limit=200, sekali={"atomic": True})
def sweep():
    with suppress(SoftTimeLimitExceeded):
        Group.objects.create(name="new")
        Group.objects.create(name=RawSQL("pg_sleep(15)::text", []))
"""


@pytest.mark.release
def test_a_time_limit_that_is_caught_inside_a_query(lab, database, broker, tmp_path):
    env = {"REDIS_URL": broker.url, "DURABLE": "1", "C_FORCE_ROOT": "1"}
    with shop_project(lab, tmp_path, database, **env) as shop:
        shop.append("shop/tasks.py", SWEEP)
        shop.start("-m celery -A shop:app worker -l INFO -c 1", ready="ready")
        shop.shell("from shop.tasks import sweep; sweep.delay()")
        attempt = wait_until(Attempt.objects.first)
    assert (attempt.outcome, attempt.error_type) == ("dead", "TransactionManagementError")
