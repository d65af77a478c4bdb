"""What a rollback drops and logs, also one to a savepoint that the project has made by hand."""

import uuid
from contextlib import nullcontext, suppress

import pytest
from celery import group
from django.db import DataError, connection, transaction
from django.test import TestCase

from locks import transaction_end
from operations.celery.caller import uncommitted
from tests.lab.durable.callers import app, echo, sent, sql, stored
from tests.lab.durable.echo_app import declare
from tests.operations.celery.caller.rollbacks import audit, rolled_back, undone_by_hand, warnings_in

pytestmark = pytest.mark.slow

__all__ = ["app", "audit", "echo"]


@pytest.mark.quick
@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_savepoint_made_by_hand_drops_its_calls(app, echo, caplog, monkeypatch, is_guarded):
    if not is_guarded:
        monkeypatch.setattr(uncommitted.Calls, "undo", lambda *_: None)
    with transaction.atomic():
        echo.delay("before")
        with undone_by_hand():
            first = echo.apply_async(["later"], countdown=60)
            with transaction.atomic():
                echo.delay("undone")
        echo.delay("after")
    assert stored() == ["before", "after"]
    assert sent(app) == (stored() if is_guarded else ["before", "undone", "after"])
    assert warnings_in(caplog) == [("echo", first.id, 2)] * is_guarded


def test_a_savepoint_in_raw_sql_drops_no_earlier_call(app, echo, caplog):
    with transaction.atomic():
        echo.delay("before")
        sql("SAVEPOINT raw")
        transaction.savepoint_rollback("raw")
    assert (sent(app), warnings_in(caplog)) == (["before"], [])


def test_it_leaves_alone_what_plain_celery_and_django_would_run(app, echo, audit, caplog):
    seen = []
    with transaction.atomic(), undone_by_hand():
        audit.delay("at once")
        transaction.on_commit(lambda: seen.append(sent(app)))
        echo.delay_on_commit("on commit")
    assert (seen, sent(app), warnings_in(caplog)) == ([["at once"]], ["on commit"], [])
    assert stored() == ["at once", "on commit"]


def test_a_call_on_commit_that_was_stored_in_the_savepoint_is_stored_again(app, echo):
    task_id = str(uuid.uuid4())
    with transaction.atomic():
        echo.apply_async_on_commit([1], task_id=task_id, countdown=60)
        with undone_by_hand():
            app.control.revoke(task_id)
    assert stored() == [1]


def test_a_revocation_that_it_undoes_is_not_broadcast(app, echo, monkeypatch):
    result, told = echo.apply_async([1], countdown=60), []
    monkeypatch.setattr(app.control, "broadcast", lambda command, **_: told.append(command))
    with transaction.atomic(), undone_by_hand():
        result.revoke()
    assert told == []
    with transaction.atomic():
        result.revoke()
    assert told == ["revoke"]


@pytest.mark.req("J2")
def test_savepoints_can_be_nested_released_and_used_again(app, echo, caplog):
    with transaction.atomic():
        echo.delay(1)
        transaction.clean_savepoints()
        outer = connection.savepoint()
        for _ in range(2):
            inner = connection.savepoint()
            echo.delay("undone")
            transaction.savepoint_commit(inner)
            connection.savepoint_rollback(sid=outer)
        echo.delay(2)
        with undone_by_hand():
            pass
        transaction.savepoint_commit(outer)
        assert len(transaction_end.of(connection)._savepoints) == 1
    assert sent(app) == stored() == [1, 2]
    assert [count for *_, count in warnings_in(caplog)] == [1, 1]


def test_a_commit_that_django_refuses_forgets_no_savepoint(app, echo):
    with transaction.atomic(), undone_by_hand():
        echo.delay("undone")
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit()
    assert sent(app) == []


def test_a_test_case_does_not_capture_an_undone_call(durable_app, db, caplog):
    task = declare(durable_app)
    with TestCase.captureOnCommitCallbacks() as hooks:
        task.delay("kept")
        with undone_by_hand():
            task.delay("undone")
    assert (len(hooks), stored(), warnings_in(caplog)) == (1, ["kept"], [])


@pytest.mark.quick
def test_a_rollback_logs_one_warning_for_each_task(app, echo, caplog):
    with rolled_back():
        first = echo.delay(1)
        other = declare(app, "other").delay(2)
        group(echo.s(3), echo.s(4)).delay()
    assert warnings_in(caplog) == [("echo", first.id, 3), ("other", other.id, 1)]


def test_calls_in_a_failed_transaction_count_with_the_earlier_ones(echo, caplog):
    with transaction.atomic():
        first = echo.delay(1)
        transaction.set_rollback(True)
        echo.delay(2)
        echo.delay(3)
    assert warnings_in(caplog) == [("echo", first.id, 3)]


@pytest.mark.parametrize("end", ["commit", "savepoint"])
def test_calls_after_a_hidden_error_are_logged_however_the_block_ends(echo, caplog, end):
    with (
        suppress(Exception),
        transaction.atomic(),
        transaction.atomic(savepoint=end == "savepoint"),
    ):
        with suppress(DataError):
            sql("SELECT 1 / 0")
        call = echo.delay(1)
    assert warnings_in(caplog) == [("echo", call.id, 1)]


@pytest.mark.parametrize("is_group", [False, True])
def test_a_call_raises_after_the_connection_was_closed_in_its_transaction(app, echo, is_group):
    with transaction.atomic():
        connection.close()
        with pytest.raises(transaction.TransactionManagementError, match="was closed"):
            (group(echo.s(1), echo.s(2)) if is_group else echo.s(1)).delay()
    echo.delay(3)
    assert sent(app) == stored() == [3]


@pytest.mark.parametrize("has_savepoint", [False, True])
@pytest.mark.req("J2")
def test_the_commit_of_a_failed_transaction_drops_its_calls_and_callbacks(app, echo, has_savepoint):
    ran = []
    with transaction.atomic():
        echo.delay(1)
        echo.delay_on_commit(2)
        transaction.on_commit(lambda: echo.delay(3))
        transaction.on_commit(lambda: ran.append("callback"))
        with suppress(DataError), transaction.atomic() if has_savepoint else nullcontext():
            sql("SELECT 1 / 0")
    with transaction.atomic():
        echo.delay_on_commit(4)
    calls = [1, 2, 3, 4] if has_savepoint else [4]
    assert (sorted(stored()), sorted(sent(app)), bool(ran)) == (calls, calls, has_savepoint)
