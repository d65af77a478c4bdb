"""A call loses its database connection before its end."""

import asyncio
from contextlib import suppress
from functools import partial
from io import StringIO

import psycopg
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery.contrib.django.task import DjangoTask
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import (
    Error,
    OperationalError,
    close_old_connections,
    connection,
    connections,
    transaction,
)

from locks import leased
from operations import NotReady, operation, testing
from operations.celery import make_durable
from operations.celery.child import run as child_run
from operations.celery.child.handing_over import NotRun
from operations.engine.attempts import executor
from operations.models import Attempt, DeadLetter, Operation
from operations.running.attempts.session import PlainSession
from operations.store.ending import rescue
from tests.lab.durable.echo_app import declare
from tests.lab.durable.worker_child import (
    RETRYING,
    child,
    lose_session,
    outcomes,
    rows,
    run,
)
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

__all__ = ["child"]


@pytest.fixture(autouse=True)
def _main_process(monkeypatch):
    """Rescue what the child hands over. The last test has a real main process."""
    deliver = child_run._deliver

    def deliver_and_rescue(delivery):
        if (outcome := deliver(delivery)).left is NotRun.CONNECTION_LOST:
            connection.close()  # the main process has a connection of its own
            rescue.rescue_claims_of(delivery.ticket.claimed_by)
        return outcome

    monkeypatch.setattr(child_run, "_deliver", deliver_and_rescue)


def idle_too_long():
    pid = connection.connection.info.backend_pid
    connection.cursor().execute("SET LOCAL idle_in_transaction_session_timeout = 1")
    with psycopg.connect(**connection.get_connection_params(), autocommit=True) as other:
        find = partial(other.execute, "SELECT FROM pg_stat_activity WHERE pid = %s", [pid])
        wait_until(lambda: not find().rowcount)


def returns():
    pass


def raises():
    Group.objects.create(name="more")


def swallows():
    with suppress(Error):
        raises()


def swallows_with_savepoint():
    with suppress(Error), transaction.atomic():
        raises()


def closes():
    swallows()
    connection.close()


def ignores():
    swallows()
    raise Ignore


def raises_another():
    swallows()
    raise KeyError


every_reaction = pytest.mark.parametrize(
    "react", [returns, raises, swallows, swallows_with_savepoint, closes, ignores, raises_another]
)


@every_reaction
def test_the_call_is_never_done_without_its_rows(child, react):
    run(child, lambda: lose_session() or react())
    assert (outcomes(), rows()) == (["lost", "done"], 1)


@every_reaction
def test_a_timeout_of_the_server_repeats_nothing(child, react):
    run(child, lambda: idle_too_long() or react())
    assert outcomes() == ["dead"]


def test_an_error_that_has_not_come_from_the_connection_stays_a_failure(child):
    run(child, lambda: idle_too_long() or {}["payment"])
    assert (outcomes(), DeadLetter.objects.get().error_type) == (["dead"], "KeyError")


@pytest.mark.quick
def test_the_losses_are_limited(child):
    run(child, lambda: lose_session() or swallows(), times=9)
    assert (outcomes(), DeadLetter.objects.get().category) == (["lost"] * 3, "worker_lost")


@pytest.mark.parametrize("react", [raises, swallows])
def test_the_tasks_own_retry_comes_first(child, react):
    run(child, lambda: lose_session() or react(), **RETRYING)
    assert outcomes() == ["retry", "done"]


@pytest.mark.parametrize("react", [raises, swallows])
def test_rerun_lost_forbids_the_rerun(child, react):
    make_durable(child.app, rerun_lost=False)
    run(child, lambda: lose_session() or react())
    assert (outcomes(), DeadLetter.objects.get().error_type) == (["dead"], "OperationalError")


@pytest.mark.parametrize("options", [{}, RETRYING, {"autoretry_for": (NotReady,)}])
def test_a_call_that_cannot_connect_waits_and_shows_the_error(child, monkeypatch, options):
    def refuse(*_):
        raise OperationalError("password authentication failed")

    make_durable(child.app, rerun_lost=False)
    with monkeypatch.context() as rotated:
        rotated.setattr(PlainSession, "transaction", refuse)
        runs = run(child, **options)
        for _ in range(5):
            child.skip_wait()
            child.work()
    row = Operation.objects.get()
    assert (runs, row.state, row.attempts, row.losses) == ([], "pending", 0, 0)
    call_command("sekali", "calls", "show", str(row.pk), stdout=(shown := StringIO()))
    assert "password authentication failed" in shown.getvalue()
    child.skip_wait()
    assert (child.attempt(row).state, rows()) == ("done", 1)


@pytest.mark.parametrize("has_call", [False, True])
@pytest.mark.parametrize("has_hook", [False, True])
def test_a_commit_in_doubt_neither_repeats_nor_skips_silently(
    child, monkeypatch, has_hook, has_call
):
    commit, follow = psycopg.Connection.commit, declare(child.app, base=DjangoTask)

    def lose_response(session):
        commit(session)
        monkeypatch.setattr(psycopg.Connection, "commit", commit)
        session.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    def fault():
        monkeypatch.setattr(psycopg.Connection, "commit", lose_response)
        if has_hook:
            transaction.on_commit(print)
        if has_call:
            follow.apply_async_on_commit([1], countdown=60)

    assert len(run(child, fault)) == rows() == 1
    assert outcomes() == (["dead"] if has_hook else ["lost", "done"])
    assert Operation.objects.filter(kind="celery:echo").count() == has_call


def run_plain(child, fault, **options):
    """Run a task that is not atomic, and has the fault once. Return the errors of its errback."""
    faults, errors = [fault], []

    @child.declare(for_task=options)
    def refresh():
        if faults:
            faults.pop()()

    @child.app.task(name="errback", shared=False, lazy=False)
    def errback(_request, error, _traceback):
        errors.append(error)

    refresh.apply_async(link_error=errback.s())
    for _ in range(3):
        child.work()
        connection.close()  # as Celery's fixup for Django does
    return errors


def disconnects():
    Group.objects.count()
    lose_session()
    Group.objects.count()


def disconnects_and_wraps():
    try:
        with transaction.atomic():
            disconnects()
    except Error as error:
        Group.objects.count()  # connects again
        raise KeyError from error


def disconnects_in_a_task_group():
    async def together():
        async with asyncio.TaskGroup() as parts:
            parts.create_task(sync_to_async(disconnects)())

    async_to_sync(together)()


def query_missing_database(alias):
    settings = connection.settings_dict | {"NAME": "missing"}
    other = type(connections["default"])(settings, alias)
    with other.wrap_database_errors:
        psycopg.connect(**other.get_connection_params())


def times_out():
    with transaction.atomic():
        connection.cursor().execute("SET LOCAL statement_timeout = 1; SELECT pg_sleep(60)")


REPEATABLE = {"sekali": {"rerun_lost": True}}


def cleans_up_after_the_limit():
    """The limit strikes just after psycopg has sent a query, so nobody reads the reply."""
    connection.ensure_connection()
    try:
        connection.connection.pgconn.send_query(b"SELECT 1")
        raise SoftTimeLimitExceeded
    finally:
        Group.objects.count()


@pytest.mark.parametrize("option", ["rerun_lost", "atomic"])
def test_an_error_after_the_soft_time_limit_is_no_lost_connection(child, option):
    (error,) = run_plain(child, cleans_up_after_the_limit, sekali={option: True})
    assert "another command is already in progress" in str(error)
    assert outcomes() == ["dead"]


@pytest.mark.parametrize(
    "fault",
    [
        disconnects,
        disconnects_and_wraps,
        disconnects_in_a_task_group,
        partial(query_missing_database, "default"),
    ],
)
def test_a_task_that_is_safe_to_repeat_runs_again_without_its_errback(child, fault):
    assert (run_plain(child, fault, **REPEATABLE), outcomes()) == ([], ["lost", "done"])


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        (disconnects, {}),
        (disconnects, {"acks_late": True}),
        (disconnects, REPEATABLE | {"autoretry_for": (Error,), "max_retries": 0}),
        (partial(query_missing_database, "reports"), REPEATABLE | {"max_retries": 0}),
        (times_out, REPEATABLE | {"max_retries": 0}),
    ],
    ids=["undeclared", "acks_late", "no retry left", "second database", "timeout"],
)
def test_any_other_error_of_a_database_is_the_tasks_failure(child, fault, options):
    assert len(run_plain(child, fault, **options)) == 1
    assert (outcomes(), DeadLetter.objects.get().error_type) == (["dead"], "OperationalError")


@pytest.mark.parametrize("fault", [partial(query_missing_database, "reports"), times_out])
def test_a_second_database_and_a_timeout_get_a_default_retry(child, fault):
    assert (run_plain(child, fault, **REPEATABLE), outcomes()[0]) == ([], "retry")


def test_a_swallowed_loss_is_no_success_on_sekali_worker(database):
    def write():
        lose_session()
        swallows()

    operation("t.write")(write).enqueue()
    call = Operation.objects.get()
    executor.execute(call.id, call.kind, process="test")
    assert outcomes() == ["retry"]


def raises_ignore():
    raise Ignore


def close():
    connection.close()


@pytest.mark.parametrize("then", [returns, raises, swallows, raises_ignore, close])
def test_closing_after_a_write_makes_a_dead_letter_with_that_cause(child, then):
    run(child, lambda: close() or then())
    assert (outcomes(), rows()) == (["dead"], 0)
    assert "connection.close()" in DeadLetter.objects.get().message


@pytest.mark.quick
@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
@pytest.mark.parametrize(
    ("closing", "states"), [(close_old_connections, ["done", "done"]), (close, ["dead"])]
)
def test_a_task_that_closes_is_never_done_without_its_calls(child, way, closing, states):
    follow = declare(child.app, base=DjangoTask)

    @child.declare(atomic=True)
    def sweep():
        closing()
        getattr(follow, way)(1)

    child.call(sweep)
    for _ in states:
        child.work()
    assert [row.state for row in Operation.objects.order_by("seq")] == states


def test_a_swallowed_error_of_delay_after_a_close_is_no_success(child):
    follow = declare(child.app)

    @child.declare(atomic=True)
    def sweep():
        close()
        with suppress(Error):
            follow.delay(1)

    assert child.attempt(child.call(sweep)).state == "dead"
    assert "connection.close()" in DeadLetter.objects.get().message


@pytest.mark.parametrize("way", ["worker", "drain", "eager"])
@pytest.mark.parametrize("is_atomic", [False, True])
def test_closing_old_connections_spares_the_transaction(child, is_atomic, way):
    @child.declare(atomic=is_atomic)
    def write():
        with transaction.atomic():
            Group.objects.create(name="run 1")
            close_old_connections()

    write.apply() if way == "eager" else child.call(write)
    testing.drain() if way == "drain" else child.work()
    # An eager call without options is left to Celery, which makes that case the control.
    assert rows() == (is_atomic or way != "eager")


def test_closing_is_not_retried(child):
    run(child, close, **RETRYING | {"autoretry_for": (Exception,)})
    assert outcomes() == ["dead"]


@pytest.mark.parametrize(
    ("work", "error_type"),
    [
        (returns, ""),
        (Group.objects.count, ""),
        (lambda: raises() or transaction.set_rollback(True), ""),
        (lambda: transaction.on_commit(print), "TransactionManagementError"),
        (lambda: close() or transaction.on_commit(print), "TransactionManagementError"),
        (lambda: close() or swallows(), "TransactionManagementError"),
        (lambda: raises() or {}["payment"], "KeyError"),
        (lambda: connection.cursor().execute("SELECT 1 / 0"), "DataError"),
    ],
)
def test_closing_fails_only_a_task_that_loses_work(child, locks, work, error_type):
    @child.declare(atomic=True)
    @leased("report", ttl=600)
    def tidy():
        try:
            work()
        finally:
            connection.close()

    row = child.attempt(child.call(tidy))
    assert (row.state == "done", Attempt.objects.get().error_type) == (not error_type, error_type)


@pytest.mark.parametrize("is_drained", [False, True])
def test_only_the_tasks_own_query_wrapper_stays(child, request, is_drained):
    def count(execute, *arguments):
        return execute(*arguments)

    @child.declare(atomic=True)
    def install():
        if count not in connection.execute_wrappers:
            connection.execute_wrappers.append(count)

    request.addfinalizer(connection.execute_wrappers.clear)
    child.call(install)
    testing.drain(crash="writes") if is_drained else child.work()
    assert connection.execute_wrappers == [count]


@pytest.mark.new_database
def test_calls_keep_their_order_through_a_restart_of_postgresql(site, postgres):
    site.worker("-c 1")
    with site.app() as app:
        for number in range(3):
            app.tasks["post_entry"].delay(number)
        wait_until(lambda: site.notes.of("ledger"))
        connection.close()
        postgres.shut_down()
        site.notes.add("ledger", "go")
        wait_until(lambda: "returned" in site.notes.of("ledger"))
        postgres.start()
        wait_until(lambda: not Operation.objects.filter(finished_at=None).exists())
    entries = Group.objects.filter(name__startswith="entry").order_by("pk")
    assert [entry.name for entry in entries] == ["entry 0", "entry 1", "entry 2"]
    assert "connection was lost" in Attempt.objects.get(outcome="lost").message
