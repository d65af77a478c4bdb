"""Sekali awaits an ``async def`` task, and async code calls tasks without blocking its loop."""

import asyncio
import threading
from contextlib import closing, suppress
from functools import partial
from unittest.mock import MagicMock, Mock

import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import current_task, exceptions, group
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.contrib.django.task import DjangoTask
from celery.result import EagerResult
from django.contrib.auth.models import Group
from django.db import connections, transaction
from django.utils import timezone, translation

from locks import Lease, LeaseHeld, leased
from operations import current_claim
from operations.celery.caller import blocking
from operations.celery.main.consuming import Claims
from operations.celery.tasks import coroutines
from operations.models import DeadLetter, Operation
from operations.running.attempts import event_loop
from operations.store.database import left_loop
from operations.testing import drain
from tests.docs.pages import blocks, read
from tests.lab.durable import declare
from tests.lab.durable.worker_child import child
from tests.lab.waiting import PATIENCE
from tests.locks.leases.holding import elsewhere

__all__ = ["child"]


@pytest.fixture(params=["stored", "eager"])
def app(request, app_with_db):
    app_with_db.conf.task_always_eager = request.param == "eager"
    return app_with_db


def outcome(result):
    if not isinstance(result, EagerResult):
        drain(raise_errors=False)
    return result.result


def groups():
    return sorted(Group.objects.values_list("name", flat=True))


def test_an_atomic_task_cannot_write_inside_asyncio_run(app):
    def save():
        try:
            asyncio.run(Group.objects.acreate(name="lost"))
        finally:
            asyncio.run(sync_to_async(connections.close_all)())

    task = declare(app, save, sekali={"atomic": True})
    assert "async_to_sync(work)()" in str(outcome(task.delay()))
    assert "lost" not in groups()


async def double(number):
    await asyncio.sleep(0)
    return 2 * number


def test_only_the_last_try_of_an_atomic_task_commits(app):
    async def add(self):
        await Group.objects.acreate(name=f"try {self.request.retries}")
        if self.request.retries == 0:
            raise OSError
        if self.request.retries == 1:
            raise self.retry(countdown=0)
        return event_loop.is_current()

    options = {"autoretry_for": (OSError,), "default_retry_delay": 0, "sekali": {"atomic": True}}
    assert outcome(declare(app, add, bind=True, **options).delay()) is True
    assert groups() == ["try 2"]


def test_a_retry_repeats_no_step(app):
    keys = []

    async def pay(key):
        keys.append(key)

    async def add():
        await Group.objects.acreate(name="once")

    async def order(self):
        await current_claim().astep("add", add)
        await current_claim().acall("pay", pay)
        if self.request.retries < 2:  # the second retry reads the first one's call
            raise self.retry(countdown=0)
        return "ordered"

    assert outcome(declare(app, order, bind=True, sekali={"steps": True}).delay()) == "ordered"
    assert (groups(), len(keys)) == (["once"], 1)


def test_simultaneous_tasks_see_their_own_request(durable_app):
    both, seen = asyncio.Barrier(2), {}

    async def look():
        await asyncio.wait_for(both.wait(), PATIENCE)
        return current_task.request.id

    async def meet(self):
        seen[self.request.id] = [*await asyncio.gather(look()), self.request.id]

    task = declare(durable_app, meet, bind=True)
    threads = [threading.Thread(target=task.apply, kwargs={"task_id": id}) for id in "ab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert seen == {"a": ["a", "a"], "b": ["b", "b"]}


@pytest.mark.parametrize(
    ("option", "error"),
    [("soft_time_limit", "SoftTimeLimitExceeded"), ("time_limit", "TimeLimitExceeded")],
)
def test_a_time_limit_cancels_the_coroutine(app, option, error):
    cleaned = []

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(True)

    assert type(outcome(declare(app, hang, **{option: 0.05}).delay())).__name__ == error
    assert cleaned


def test_a_stray_cancellation_is_an_ordinary_failure(app_with_db):
    async def give_up():
        raise asyncio.CancelledError

    outcome(declare(app_with_db, give_up).delay())
    assert "was cancelled" in DeadLetter.objects.get().message


def test_a_retry_leaves_a_task_group(app):
    async def part(task):
        if not task.request.retries:
            raise task.retry(countdown=0)

    async def whole(self):
        async with asyncio.TaskGroup() as parts:
            parts.create_task(part(self))
        return self.request.retries

    assert outcome(declare(app, whole, bind=True).delay()) == 1


def test_the_manuals_task_cancels_its_other_requests_and_is_retried(app_with_db):
    events = []

    async def respond(request):
        if request.url.path == "/down" and not events:
            raise httpx.ConnectError("refused")
        try:
            await asyncio.sleep(0 if events else PATIENCE)
        except asyncio.CancelledError:
            events.append("cancelled")
            raise
        events.append(request.url.path)
        return httpx.Response(200)

    ((_, _, code),) = blocks(read("topics/celery").partition("## Async code")[2].split("\n## ")[0])
    shared_task = partial(app_with_db.task, name="warm_up", shared=False, lazy=False)
    names = {"__name__": "shop", "asyncio": asyncio, "httpx": httpx, "shared_task": shared_task}
    exec(code, names)  # noqa: S102
    names["client"] = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    names["warm_up"].delay(["http://shop.test/slow", "http://shop.test/down"])
    drain(skip_waits=True)
    assert (events, Operation.objects.get().state) == (["cancelled", "/slow", "/down"], "done")


def test_a_direct_call_is_a_plain_coroutine_and_a_chain_is_awaited(app):
    task = declare(app, double)

    async def outer(number):
        return await task(number) + await task(1)

    assert outcome((task.s(1) | declare(app, outer).s()).delay()) == 6
    assert outcome(task.map([1, 2]).delay()) == [2, 4]
    assert asyncio.run(task(7)) == 14


def test_a_plain_task_in_a_map_gets_the_coroutine_of_another(app):
    task = declare(app, double)
    plain = declare(app, lambda number: asyncio.run(task.run(number)))
    assert outcome(plain.map([1, 2]).delay()) == [2, 4]


@pytest.mark.parametrize("is_map", [False, True])
def test_a_task_is_awaited_beside_a_loop_that_another_has_left(child, is_map):
    async def count(number):
        return number + await Group.objects.filter(name="none").acount()

    task, loop = declare(child.app, count), asyncio.new_event_loop()
    coroutines.adopt(child.app)  # as a worker does at its start
    result = (task.map([1]) if is_map else task.s(1)).delay()
    with closing(loop), left_loop.hidden():
        with left_loop.shown(None):
            asyncio._set_running_loop(loop)
        try:
            child.work()
        finally:
            with left_loop.shown(None):
                del connections["default"]  # or this thread's later loops would find it
                asyncio._set_running_loop(None)
    assert result.result == ([1] if is_map else 1)


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_reloaded_worker_awaits_a_task_that_is_new(app_with_db, is_stored):
    """A test declares its task after ``celery_worker`` has started, and calls ``reload()``."""
    if not is_stored:
        app_with_db.conf.broker_url = "memory://"
    tracers = {}

    def update_strategies():
        tracers["double"] = build_tracer(task.name, task, eager=True, app=app_with_db)

    consumer = Mock(app=app_with_db, strategies=MagicMock(), update_strategies=update_strategies)
    Claims(consumer)
    task = declare(app_with_db, double)
    consumer.update_strategies()
    assert tracers["double"]("id", [7], {}).retval == 14


def test_update_state_works_with_a_backend_that_uses_the_orm(app, monkeypatch):
    def store_result(_backend, _id, _meta, state, *_, **__):
        Group.objects.get_or_create(name=state)

    async def work(self):
        self.update_state(state="PROGRESS")
        return "worked"

    monkeypatch.setattr(type(app.backend), "store_result", store_result)
    assert outcome(declare(app, work, bind=True).delay()) == "worked"
    assert "PROGRESS" in groups()


def test_the_calls_of_an_atomic_task_roll_back_with_it(app_with_db):
    other = declare(app_with_db, double, base=DjangoTask)

    async def call_others(fails):
        await other.adelay(1)
        other.delay(2)
        other.delay_on_commit(3)
        if fails:
            raise OSError

    task = declare(app_with_db, call_others, sekali={"atomic": True})
    for fails, calls in ((True, 1), (False, 5)):
        outcome(task.delay(fails))
        assert Operation.objects.count() == calls


def is_held():
    other = Lease("stock", ttl=5)
    return not (elsewhere(other.acquire) and elsewhere(other.release))


@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_helpers_lease_lasts_until_the_commit(durable_app, database, locks, is_atomic):
    @leased("stock")
    async def count():
        return is_held()

    async def restock():
        return [await count(), is_held()]

    task = declare(durable_app, restock, sekali={"atomic": is_atomic})
    assert outcome(task.delay()) == [True, is_atomic]
    assert not is_held()


@pytest.mark.parametrize("wait", [None, 10])
@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_tasks_coroutines_take_turns_in_a_helper(durable_app, database, locks, is_atomic, wait):
    @leased("stock", wait=wait)
    async def count():
        before = await Group.objects.filter(name__startswith="turn").acount()
        await Group.objects.acreate(name=f"turn {before}")

    async def restock():
        await asyncio.gather(count(), count(), count())

    outcome(declare(durable_app, restock, sekali={"atomic": is_atomic}).delay())
    assert Operation.objects.get().state == "done"
    assert {"turn 0", "turn 1", "turn 2"} <= set(groups())
    assert not is_held()


def test_a_time_limit_frees_the_tasks_lease(durable_app, database, locks):
    @leased("stock")
    async def restock(*, lease):
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return lease.held and is_held()

    assert outcome(declare(durable_app, restock, soft_time_limit=1).delay()) is True
    assert not is_held()


def test_a_held_lease_refuses_or_skips_a_coroutine(database, locks):
    with Lease("stock", ttl=60):
        assert asyncio.run(leased("stock", if_held="skip")(double)(1)) is None
        with pytest.raises(LeaseHeld):
            asyncio.run(leased("stock")(double)(1))
    assert asyncio.run(leased("stock")(double)(1)) == 2


@pytest.fixture
def seen():
    return []


@pytest.fixture
def report(seen):
    async def report(request, error, _traceback):
        seen.append((request.id, repr(error), event_loop.is_current()))

    return report


def fail(app, errback):
    """As a worker's main process does for a call that it has killed."""
    request = Context(id="killed", errbacks=[errback.s()], delivery_info={})
    app.backend.mark_as_failure("killed", OSError("full"), request=request, store_result=False)


def test_an_async_errback_is_a_stored_call(app_with_db, report, seen):
    fail(app_with_db, declare(app_with_db, report))
    assert not seen
    drain()
    assert seen == [("killed", "OSError('full')", True)]


def test_an_errback_that_is_not_durable_leaves_no_loop_behind(app_with_db, report, seen):
    fail(app_with_db, declare(app_with_db, report, sekali=False))
    assert seen == [("killed", "OSError('full')", False)]


@pytest.mark.parametrize("options", [{}, {"sekali": False}])
def test_an_immutable_errback_is_awaited(app, seen, options):
    other = declare(app, double)

    async def refund(order, reason):
        seen.append((await other(order), reason))

    errback = declare(app, refund, **options).si(7, "why")
    outcome(other.apply_async([None], link_error=errback))
    assert seen == [(14, "why")]


@pytest.mark.parametrize(
    "run",
    [lambda call: asyncio.run(call()), lambda call: async_to_sync(call)()],
    ids=["asyncio", "asgiref"],
)
def test_adelay_belongs_to_the_callers_transaction(durable_app, database, run):
    task = declare(durable_app, double)

    async def call():
        await task.adelay(1)
        await task.s(2).aapply_async(countdown=1)

    with suppress(OSError), transaction.atomic():
        run(call)
        assert Operation.objects.count() == 2
        raise OSError
    assert not Operation.objects.exists()


def test_aget_gives_the_result_the_error_or_a_timeout(app_with_db):
    task = declare(app_with_db, double)

    @async_to_sync
    async def view():
        good, bad = await group(task.s(1), task.s(2)).adelay(), await task.adelay(None)
        with pytest.raises(exceptions.TimeoutError):
            await bad.aget(timeout=0.01)
        with pytest.raises(RuntimeError, match="inside the transaction"):
            await bad.aget()
        await sync_to_async(drain)(raise_errors=False)
        assert await good.aget() == [2, 4]
        with pytest.raises(TypeError):
            await bad.aget()

    view()


def test_a_query_for_async_code_has_its_language_and_time_zone(app_with_db):
    def look():
        return translation.get_language(), timezone.get_current_timezone_name()

    async def view():
        with translation.override("de"), timezone.override("Asia/Jakarta"):
            return list(blocking.query(look))

    assert outcome(declare(app_with_db, view).delay()) == ["de", "Asia/Jakarta"]


def test_a_query_on_a_new_thread_has_the_callers_language(database):
    async def view():
        with translation.override("de"):
            return blocking.query(translation.get_language)

    assert asyncio.run(view()) == "de"
