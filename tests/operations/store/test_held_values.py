"""The circuit breaker of a value of ``per``, its trials, and turns at a dependency's rate."""

import time
from types import SimpleNamespace

import httpx
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.db.models.functions import Now

from operations import Dependency, DependencyError, operation
from operations.definitions import registry
from operations.dependencies.calling_attempt import Responses
from operations.dependencies.client_errors import retry_after_of
from operations.engine.broker import get_broker
from operations.models import HeldValue, KindControl, Operation, RateStart, RateTurn, ThrottledKey
from operations.running.dispatch import duties
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming import held_values, rate_turns, rates
from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.jobs import Operations, Tasks, act_as_child
from tests.lab.limited_service import pass_time, service
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import sql
from tests.operations.store.steps import in_thread, pull
from tests.operations.store.strict_kind import claim

__all__ = ["_own_applications", "durable_app", "service"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "locks")]
JOBS, PUSH, PULL = Operations(), "contract.push", "contract.pull"
RETRIES = {"for_operation": {"max_retries": 99, "retry_backoff": [1e-6]}}


@pytest.fixture
def tasks(durable_app, monkeypatch):
    act_as_child(monkeypatch)
    monkeypatch.setattr(duties, "on_room", {})
    return Tasks(durable_app)


def pending(**which):
    return list(Operation.objects.filter(state="pending", **which).order_by("seq"))


def next_trial(service):
    pass_time(minutes=11)
    assert service.work() == ["ann"]
    return Operation.objects.exclude(started_at=None).latest("started_at")


def test_trials_take_turns_among_tasks_and_calls(service):
    service.held(JOBS, waiting=2, **RETRIES)
    service.send(service.job(JOBS, "pull", **RETRIES), "ann", "ann")
    tried, old, new, other_old, other_new = pending()
    expected = [other_new, new, other_old, old, other_new, tried]
    assert [next_trial(service) for _ in expected] == expected


def test_a_paused_task_makes_no_trial(service):
    service.held(JOBS, waiting=2)
    service.send(service.job(JOBS, "pull"), "ann")
    KindControl.objects.create(kind=PULL, paused=True)
    assert [next_trial(service).kind for _ in range(2)] == [PUSH, PUSH]


def test_with_fifo_the_first_call_makes_every_trial(service):
    service.held(JOBS, waiting=3, resource="{account}", order="fifo", **RETRIES)
    calls = pending()
    assert [next_trial(service) for _ in range(3)] == calls[:1] * 3
    service.responses.clear()
    pass_time(minutes=11)
    service.work()
    assert list(Operation.objects.filter(state="done").order_by("started_at")) == calls


@pytest.mark.parametrize("is_guarded", [True, False])
def test_simultaneous_claims_make_one_trial(service, is_guarded):
    service.held(JOBS, waiting=2)
    first, second = pending()
    pass_time(minutes=3)
    if not is_guarded:
        HeldValue.objects.update(trial_timeout=None)
    with transaction.atomic():
        assert claim(first.id, PUSH)
        thread, answers = in_thread(lambda: claim(second.id, PUSH))
        wait_until(lambda: sql("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    thread.join()
    assert (answers == [None]) == is_guarded


def test_a_lost_trial_is_followed_by_another(service):
    service.held(JOBS, waiting=3)
    pass_time(minutes=3)
    assert pull(PUSH)
    pass_time(minutes=1)
    assert service.work() == []
    assert next_trial(service)


def test_a_trial_that_waits_for_a_worker_releases_no_more_calls(service):
    job = service.held(JOBS, waiting=3)
    pass_time(minutes=3)
    for _ in range(2):
        ThrottledKey.objects.update(due_at=Now())
        rates.unthrottle([job.kind])
        pass_time(minutes=-1)  # so that a slow machine doesn't run out of patience
        HeldValue.objects.update(trial_at=Now())
    assert len(pending(throttled=None)) == 1
    pass_time(minutes=3)
    rates.unthrottle([job.kind])
    assert len(pending(throttled=None)) == 2


def test_a_trial_that_says_nothing_is_followed_by_the_next_at_once(service):
    service.held(JOBS, waiting=3)
    service.responses["ann"] = lambda: 1 / 0
    pass_time(minutes=3)
    assert service.work() == ["ann"] * 3
    assert HeldValue.objects.get().cooldown == 60


def test_requests_from_before_a_hold_neither_lengthen_nor_end_it(service):
    service.declare(minimum=1, per="{account}")
    job = service.job(JOBS)
    first, second, third = (claim(job.enqueue("ann").id, PUSH) for _ in range(3))
    held_values.record(job.kind, first, Responses("bad", retry_at=time.monotonic() + 900))
    held_values.record(job.kind, second, Responses("bad"))
    assert HeldValue.objects.get().cooldown == 60
    held_values.record(job.kind, third, Responses("ok"))
    service.send(job, "ann")
    assert service.work() == []


@pytest.mark.parametrize(("timeout", "requests"), [(0.01, 1), (300, 3)])
def test_one_timeout_opens_the_breaker(service, timeout, requests):
    def hang():
        time.sleep(0.01)
        raise httpx.ReadTimeout("No response.")

    service.declare(minimum=5, connect_timeout=timeout, per="{account}")
    service.responses["ann"] = hang
    service.send(service.job(JOBS), *["ann"] * 3)
    assert len(service.requests) == requests


def test_a_view_is_neither_counted_nor_refused(service):
    service.held(JOBS, waiting=0)
    with connection.execute_wrapper(lambda *_: pytest.fail("A query was made.")):
        for _ in range(3):
            with pytest.raises(httpx.HTTPStatusError):
                service.request("ann")
    assert service.dependency.status().state == "closed"


def test_a_task_that_does_not_list_the_dependency_is_reported_once(service, caplog):
    service.declare(per="{account}")
    service.send(service.job(JOBS, dependencies=[]), "ann", "bob")
    assert caplog.text.count("dependency_not_listed") == 1


def test_tidying_leaves_a_held_value_alone_until_it_is_old(service):
    service.held(JOBS, waiting=1)
    rates.tidy()
    assert ThrottledKey.objects.get().due_at == HeldValue.objects.get().trial_at
    pass_time(hours=25)
    rates.tidy()
    assert not HeldValue.objects.exists()


def test_the_caller_sends_the_calls_of_healthy_values_itself(service, tasks):
    job = service.held(tasks, waiting=1)
    assert [bool(tasks.call(job, each).sent_at) for each in ("ann", "bob")] == [False, True]


def test_a_translated_error_keeps_the_retry_after_of_its_cause():
    error = DependencyError("crm")
    assert retry_after_of(error) == 0
    error.__cause__ = OSError()
    error.__cause__.response = SimpleNamespace(headers={"RETRY-AFTER": 7})
    assert retry_after_of(error) == 7
    assert retry_after_of(DependencyError("crm", retry_after=86_400)) == 3600


@pytest.mark.parametrize(
    "limits", [{"rate": 5}, {"rate": "5"}, *({"per": each} for each in (True, "id", "{", "{a.b}"))]
)
def test_a_wrong_option_is_named(service, limits):
    with pytest.raises((TypeError, ValueError), match=f"'crm': {min(limits)}"):
        service.declare(**limits)


def test_a_name_must_fit_its_column(service):
    with pytest.raises(ValueError, match="89 characters"):
        Dependency("n" * 90, connect_timeout=1, total_timeout=1, rate="1/s")


def test_a_batch_has_no_value(service):
    def push(accounts: list[str]) -> None: ...

    service.declare(per="{accounts}")
    with pytest.raises(ImproperlyConfigured, match="cannot have per"):
        operation(batch=9, dependencies=["crm"])(push)


def test_a_compensation_shares_the_rate(service):
    service.declare(rate="1/h")
    service.send(service.job(JOBS, atomic=False, compensate=lambda *_: None), "ann")
    assert rates.held([registry.get(f"{PUSH}.compensate")])


# --- Turns at a rate ------------------------------------------------------------------


def free_the_rate():
    RateStart.objects.all().delete()
    ThrottledKey.objects.update(due_at=Now())


@pytest.mark.in_ci("True-{account}")
@pytest.mark.parametrize("per", ["", "{account}"])
@pytest.mark.parametrize("has_turns", [True, False])
def test_the_quicker_of_an_operation_and_a_task_leaves_starts_to_the_other(
    service, tasks, monkeypatch, per, has_turns
):
    if not has_turns:
        monkeypatch.setattr(rate_turns, "join", lambda *_: None)
    service.declare(rate="1/h", per=per)
    service.send(service.job(JOBS), *["ann"] * 6)
    service.send(service.job(tasks), *["ann"] * 6)
    for _ in range(4):
        Dispatcher(get_broker()).round()
        free_the_rate()
        assert service.work()
    done = Operation.objects.filter(state="done", kind__startswith="celery:")
    assert done.count() == (2 if has_turns else 0)


@pytest.mark.parametrize(("starts", "kept"), [(1, 0), (4, 1)])
def test_a_task_that_does_not_use_its_turn_keeps_little_of_the_rate(service, starts, kept):
    service.declare(rate=f"{starts}/h")
    service.send(service.job(JOBS), *["ann"] * 9)
    slow = service.job(JOBS, "pull")
    slow.enqueue("ann")
    rates.ask_for_room(slow.kind)
    free_the_rate()
    RateTurn.objects.update(due_by=Now())
    assert len(list(iter(lambda: pull(PUSH), None))) == starts - kept
    assert bool(pull(PULL)) == bool(kept)


@pytest.mark.parametrize("rate_key", ["", "{account}"])
def test_a_task_is_sent_between_rounds_when_its_rate_has_room(service, tasks, rate_key):
    service.declare()
    service.send(service.job(tasks, rate="2/h", rate_key=rate_key), *["ann"] * 5)
    dispatcher = Dispatcher(None)
    dispatcher.round()
    assert dispatcher._until_room() <= 3600
    free_the_rate()
    dispatcher._use_room()
    assert len(pending(sent_at__isnull=False)) == 2
