"""``transactional=False`` lets a call outlive a rollback. Without it, the loss is logged."""

import uuid
from contextlib import nullcontext, suppress
from unittest import mock

import pytest
from celery import group
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.db import DataError, transaction
from kombu import Producer
from kombu.exceptions import OperationalError

from operations import DatabaseUnavailable, operation, testing
from operations.celery import make_durable
from operations.celery.caller import database as caller_database
from operations.celery.tasks import declaration
from operations.engine.attempts import executor
from operations.models import Operation
from operations.operators.tasks.by_hand import CallForm
from operations.store.controls.audit import Author
from tests.lab import durable as celery_tasks
from tests.lab.connecting import connected_with
from tests.lab.durable.callers import app, echo, sent, sql, stored
from tests.lab.durable.echo_app import declare
from tests.lab.waiting import PATIENCE
from tests.operations.celery.caller.rollbacks import audit, dropped, rolled_back

pytestmark = pytest.mark.slow

__all__ = ["app", "audit", "echo"]


@pytest.mark.parametrize("switch", ["transactional", "rerun_lost"])
def test_a_switch_takes_only_true_or_false(app, switch):
    with pytest.raises(TypeError, match=f"{switch} takes True or False"):
        make_durable(app, **{switch: "no"})
    with pytest.raises(ImproperlyConfigured, match=f"{switch} takes True or False"):
        declare(app, sekali={switch: None}).delay()


def test_the_call_is_stored_and_sent_at_once(app, audit, echo):
    with rolled_back():
        audit.delay(1)
        audit.apply_async([2], key="k")
        audit.apply_async([2], key="k")
        group(audit.s(3), echo.s("dropped"), audit.s(4)).delay()
        audit.delay_on_commit("dropped")
        assert sent(app) == [1, 2, 3, 4]
    assert (stored(), sent(app)) == ([1, 2, 3, 4], [])


def test_the_call_outlives_a_transaction_that_has_failed(app, audit):
    with transaction.atomic():
        with suppress(DataError):
            sql("SELECT 1 / 0")
        audit.delay(1)
    assert stored() == sent(app) == [1]


def test_a_call_that_the_broker_has_missed_is_left_to_the_dispatcher(audit):
    with mock.patch.object(Producer, "publish", side_effect=OperationalError), rolled_back():
        audit.delay(1)
    assert Operation.objects.get().sent_at is None


@pytest.mark.parametrize("access", ["READ WRITE", "READ ONLY"])
def test_a_full_pool_affects_only_calls_that_need_a_second_connection(
    app, audit, echo, pooler, monkeypatch, access
):
    monkeypatch.setattr(caller_database, "PAUSE", PATIENCE)
    task = echo if access == "READ ONLY" else audit
    with connected_with(HOST="127.0.0.1", PORT=pooler(1).port, OPTIONS={}):
        with transaction.atomic():
            sql(f"SET TRANSACTION {access}")
            with pytest.raises(DatabaseUnavailable) if task is echo else nullcontext():
                task.delay(1)
        echo.delay(2)
        audit.delay(3)
        with transaction.atomic(), mock.patch("psycopg.connect", side_effect=AssertionError):
            audit.delay(4)  # it does not wait for the pool again
    assert (stored(), sent(app)) == ([2, 3], [2, 3, 4] if task is echo else [1, 2, 3, 4])


def test_a_task_overrides_the_default_of_its_application(app, echo):
    make_durable(app, transactional=False)
    with rolled_back():
        echo.delay(1)
        declare(app, "welcome", sekali={"transactional": True}).delay(2)
    assert stored() == [1]


@pytest.mark.parametrize("owner", ["committed", "uncommitted", "locked"])
def test_a_call_joins_the_transaction_rather_than_wait_for_it(app, audit, caplog, owner):
    user = User.objects.create(username="old")
    with transaction.atomic():
        if owner == "uncommitted":
            user = User.objects.create(username="new")
        if owner == "locked":
            User.objects.select_for_update().get(pk=user.pk)
        audit.apply_async([1], owner=user, key="k")
        at_once = sent(app)
    assert (at_once, sent(app)) == (([1], []) if owner == "committed" else ([], [1]))
    assert ("task_waits_for_commit" in caplog.text) == (owner != "committed")
    assert Operation.objects.get().owner == user


@pytest.mark.parametrize("place", ["operation", "step", "task"])
def test_the_default_does_not_apply_where_a_retry_would_repeat_the_call(app, audit, echo, place):
    make_durable(app, transactional=False)

    def fail() -> None:
        echo.delay("by default")
        audit.delay("by its own option")
        raise KeyError

    def in_step(claim) -> None:
        claim.step("fail", fail)

    if place == "task":
        celery_tasks.declare(app, fail, name="fails", sekali={"atomic": True}).delay()
        testing.drain(raise_errors=False)
    else:
        job = operation("fails", atomic=place != "step")(in_step if place == "step" else fail)
        executor.execute(job.enqueue().id, "fails", process="test/1")
    assert [row.kind for row in Operation.objects.order_by("seq")[1:]] == ["celery:audit"]


def test_an_operators_call_commits_only_with_its_audit_entry(app):
    task = celery_tasks.declare(app, lambda: None, name="purge", sekali={"transactional": False})
    form = CallForm(declaration.kind_of(task), {})
    assert form.is_valid()
    with pytest.raises(ValueError, match="needs a reason"):
        form.start(Author("ada"), "", uuid.uuid4())
    assert not Operation.objects.exists()
    assert form.start(Author("ada"), "It is due.", uuid.uuid4()) == Operation.objects.get().pk


def test_a_link_stays_in_the_transaction(audit, echo):
    with rolled_back():
        echo.apply_async([1], link=audit.s())
        testing.drain()
        assert Operation.objects.count() == 2
    assert not Operation.objects.exists()


def test_a_call_stays_in_the_transaction_of_a_test_case(app_with_db, caplog):
    with rolled_back():
        declare(app_with_db, sekali={"transactional": False}).delay(1)
        assert stored() == [1]
    assert stored() == dropped(caplog) == []


def test_each_delay_that_a_rollback_drops_is_logged_once(audit, echo, caplog):
    with rolled_back():
        outer = echo.delay()
        with rolled_back():
            inner = echo.apply_async(countdown=60)
        assert dropped(caplog) == [inner.id]
        echo.delay_on_commit()
        audit.delay()
    assert dropped(caplog) == [inner.id, outer.id]
    assert "'transactional': False" in caplog.records[-1].reason


def test_a_committed_call_is_not_logged_although_its_hook_is_skipped(echo, caplog):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        echo.delay(1)
    with rolled_back():
        assert stored() == [1]
    assert dropped(caplog) == []
