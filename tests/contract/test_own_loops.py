"""The async ORM under an ``asyncio.run()`` of the job itself, which misses the transaction."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import DataError, connection, connections, transaction

from locks import Lease
from operations import current_claim, operation
from operations.models import DeadLetter, Operation
from operations.running.attempts import own_loops
from tests.contract import feature
from tests.contract.job_declarations import STEPS, courier, open_breaker, retrying
from tests.lab.scripted.models import Counter

__all__ = ["courier"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _closing_asgirefs_connection(jobs):
    yield
    asyncio.run(sync_to_async(connections.close_all)())


@pytest.fixture(params=["atomic", "step"])
def run_job(request, jobs):
    """Runs a function in a job's transaction, with one retry, and returns the call's state."""

    def run_job(function):
        is_step, options = request.param == "step", retrying(ConnectionError)
        if is_step:
            options["for_task"] = options["for_task"] | STEPS["for_task"]

        @jobs.declare(atomic=not is_step, **options)
        def job():
            return current_claim().step("work", function) if is_step else function()

        row = jobs.attempt(jobs.call(job))
        if row.state == "pending":
            jobs.skip_wait()
            row = jobs.attempt(row)
        return row.state

    return run_job


def failing_once():
    errors = [ConnectionError]

    async def work():
        await Counter.objects.acreate(name=f"try {len(errors)}", value=1)
        if errors:
            raise errors.pop()

    return work


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)


async def in_own_transaction():
    await Counter.objects.aupdate_or_create(name="a", defaults={"value": 1})


async def behind_select():
    insert = "INSERT INTO scripted_counter (name, value) VALUES ('a', 1)"
    await sync_to_async(sql)(f"WITH new AS ({insert} RETURNING 1) SELECT FROM new")


@pytest.mark.quick
def test_a_write_is_refused_with_advice(run_job):
    work = failing_once()
    assert (run_job(lambda: asyncio.run(work())), Counter.objects.count()) == ("dead", 0)
    message = str(DeadLetter.objects.values().get())
    assert "async def" in message
    assert "async_to_sync(" in message


@pytest.mark.parametrize("write", [in_own_transaction, behind_select])
def test_so_is_any_other_form_of_a_write(run_job, write):
    assert (run_job(lambda: asyncio.run(write())), Counter.objects.count()) == ("dead", 0)
    assert DeadLetter.objects.get().error_type == "RuntimeError"


def test_without_the_guard_a_retry_writes_twice(run_job, monkeypatch):
    monkeypatch.setattr(own_loops, "refusing_writes", nullcontext)
    work = failing_once()
    assert (run_job(lambda: asyncio.run(work())), Counter.objects.count()) == ("done", 2)


def test_with_the_advice_it_writes_once(run_job):
    work = failing_once()
    assert (run_job(lambda: async_to_sync(work)()), Counter.objects.count()) == ("done", 1)  # noqa: PLW0108


def test_reads_work_and_the_job_writes_what_they_have_found(run_job):
    @transaction.atomic
    def after_an_error():
        with suppress(DataError), transaction.atomic():
            sql("SELECT 1 / 0")
        return Counter.objects.get().value

    async def read():
        found, _ = await Counter.objects.aget_or_create(name="a")
        (streamed,) = [row async for row in Counter.objects.aiterator()]
        return found.value + streamed.value + await sync_to_async(after_an_error)()

    Counter.objects.create(name="a", value=1)
    assert run_job(lambda: Counter.objects.update(value=asyncio.run(read()))) == "done"
    assert Counter.objects.get().value == 3


@feature("Async code")
def test_outside_a_transaction_it_may_write(jobs):
    @jobs.declare(**STEPS)
    def job():
        current_claim().step("read", lambda: asyncio.run(Counter.objects.acount()))
        asyncio.run(in_own_transaction())

    assert (jobs.attempt(jobs.call(job)).state, Counter.objects.count()) == ("done", 1)


def test_a_coroutine_on_a_kept_loop_may_write_after_the_job(run_job):
    with asyncio.Runner() as kept:
        assert run_job(lambda: kept.run(Counter.objects.acount())) == "done"
        kept.run(in_own_transaction())  # in the context of the first run
    assert Counter.objects.count() == 1


@feature("Async code")
@pytest.mark.parametrize("what", ["progress", "state", "lease", "breaker"])
def test_sekalis_own_records_are_not_refused(jobs, locks, courier, caplog, what):
    def record(claim, task):
        match what:
            case "state" if jobs.is_task:
                task.update_state(state="PROGRESS", meta={"done": 1})
            case "progress" | "state":
                claim.progress(1, 2)
            case "lease":
                with Lease("report", ttl=500, backend="postgres"):
                    pass
            case "breaker":
                open_breaker(courier)

    @jobs.declare(atomic=True)
    def job():
        asyncio.run(sync_to_async(record)(current_claim(), job))

    assert jobs.attempt(jobs.call(job)).state == "done"
    assert "asyncio.run()" not in str([vars(each) for each in caplog.records])


def test_enqueueing_is_a_write(run_job):
    later = operation("contract.later")(lambda: None)
    assert run_job(lambda: asyncio.run(later.aenqueue())) == "dead"
    assert not Operation.objects.filter(kind="contract.later").exists()
