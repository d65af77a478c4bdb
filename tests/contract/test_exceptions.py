"""Each exception means the same in an operation and in a Celery task."""

from datetime import timedelta

import httpx
import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError
from django.db.models.functions import Now

from locks import LeaseHeld, LeaseLost
from operations import Dependency, DependencyError, NotReady, Refused, testing
from operations.dependencies import bulkhead, dependency
from operations.errors import BadPayload, UnusableAnswer
from operations.models import DeadLetter, Operation
from operations.operators.bulk_actions.run_again import run_again
from operations.operators.diagnostics.figures import history
from operations.store import simulation
from operations.store.claiming import claims
from operations.store.controls.audit import Author
from operations.store.ending import rescue
from tests.contract import feature
from tests.contract.job_declarations import courier, open_breaker, retrying
from tests.lab.jobs import fresh

__all__ = ["courier"]

pytestmark = pytest.mark.slow

FAIL_FAST = {"fail_fast": True}

#: With these defaults, a dependency also stops calls that don't list it, or that are running.


@pytest.mark.quick
@feature("`NotReady`")
@pytest.mark.parametrize("retried", [OSError, Exception])
def test_not_ready_rolls_back_and_waits_without_using_a_retry(jobs, retried):
    runs = []

    @jobs.declare(atomic=True, **retrying(retried, times=0))
    def export():
        runs.append(Group.objects.create(name="once"))
        if len(runs) < 3:
            raise NotReady(600, "The file has not arrived.")

    row = jobs.attempt(jobs.call(export))
    assert (row.state, row.attempts, row.deferred_why) == (
        "pending",
        0,
        "The file has not arrived.",
    )
    testing.drain(skip_waits=True)
    assert (fresh(row).state, fresh(row).attempts, len(runs)) == ("done", 1, 3)


@feature("`NotReady`")
def test_a_call_that_is_never_ready_becomes_a_dead_letter(jobs, settings):
    settings.SEKALI_DEFER_LIMIT = 1000

    @jobs.declare()
    def export():
        raise NotReady(600, dependency="bank")

    jobs.call(export)
    testing.drain(skip_waits=True, raise_errors=False)
    cause = DeadLetter.objects.values_list("error_type", "category", "dependency").get()
    assert cause == ("DeferredTooLong", "dependency", "bank")


@pytest.mark.quick
@feature("`Refused`")
def test_refused_is_final_and_the_call_can_be_run_again(jobs):
    seen = []

    @jobs.declare(**retrying(Exception))
    def buy(sku: str):
        seen.append(sku)
        raise Refused("out_of_stock", "Sold out.")

    row = jobs.attempt(jobs.call(buy, "tea"))
    assert (row.state, row.error["code"], row.error["detail"]) == (
        "failed",
        "out_of_stock",
        "Sold out.",
    )
    run_again(row.id, Author("test"), "It is back in stock.")
    testing.drain(skip_waits=True)
    assert (seen, DeadLetter.objects.count()) == (["tea", "tea"], 0)


def hours_until_retry(row):
    assert (row.state, row.attempts) == ("pending", 1)
    return round((row.due_at - row.started_at).total_seconds() / 3600)


@pytest.mark.quick
@feature("Retries and dead letters")
@pytest.mark.parametrize("backoff", [{}, {"retry_backoff": 2}], ids=["default", "backoff"])
def test_a_retry_waits_as_long_as_the_service_has_asked(jobs, backoff):
    options = {"autoretry_for": (DependencyError,), "max_retries": 1} | backoff

    @jobs.declare(for_operation=options, for_task=options)
    def refund():
        raise DependencyError("bank", "429", retry_after=3600)

    row = jobs.attempt(jobs.call(refund))
    assert hours_until_retry(row) == 1
    testing.drain(skip_waits=True, raise_errors=False)
    assert (fresh(row).state, fresh(row).attempts) == ("dead", 2)


@feature("Retries and dead letters")
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize(
    ("default", "countdown", "hours"), [(5, None, 1), (7200, None, 2), (5, 60, 0)]
)
def test_retry_after_leaves_a_longer_or_chosen_delay_alone(jobs, default, countdown, hours):
    @jobs.declare(for_task={"bind": True, "default_retry_delay": default})
    def refund(self):
        try:
            raise DependencyError("bank", "429", retry_after=3600)
        except DependencyError:
            self.retry(countdown=countdown)

    assert hours_until_retry(jobs.attempt(jobs.call(refund))) == hours


@feature("Categories of failures")
def test_attempts_and_letters_have_the_category_and_dependency_of_their_error(jobs):
    causes = [
        (DependencyError("bank", "503"), "dependency", "bank"),
        (ConnectionError(), "dependency", "supplier"),
        (OperationalError(), "dependency", "database"),
        (LeaseHeld("stock"), "lock", ""),
        (LeaseLost("stock"), "lock", ""),
        (BadPayload(), "data", ""),
        (UnusableAnswer("bank", "It is no JSON."), "data", "bank"),
        (KeyError(), "bug", ""),
    ]

    @jobs.declare(
        dependencies=["supplier"], **retrying(DependencyError, ConnectionError, LeaseHeld)
    )
    def fail(number: int):
        raise causes[number][0]

    rows = [jobs.call(fail, number) for number in range(len(causes))]
    testing.drain(skip_waits=True, raise_errors=False)
    for row, (error, *cause) in zip(rows, causes, strict=True):
        for records in (row.history, DeadLetter.objects.filter(operation=row)):
            assert set(records.values_list("category", "dependency")) == {tuple(cause)}, error


@pytest.mark.quick
@feature("Circuit breakers and `dependencies`")
@pytest.mark.parametrize(
    "options",
    [{"dependencies": ["courier"]}, retrying(DependencyError), {}],
    ids=["declared", "retrying", "neither"],
)
@pytest.mark.parametrize("courier", [FAIL_FAST], indirect=True)
def test_with_fail_fast_an_open_breaker_makes_a_call_wait_if_it_may_start_again(
    jobs, courier, options
):
    @jobs.declare(**options)
    def label():
        with courier.call():
            pass

    open_breaker(courier)
    row = jobs.attempt(jobs.call(label))
    may_start_again = options or not jobs.is_task
    assert (row.state, row.attempts) == (("pending", 0) if may_start_again else ("dead", 1))


@feature("Circuit breakers and `dependencies`")
def test_failed_trials_use_retries_so_that_one_call_cannot_keep_a_breaker_open(
    jobs, courier, locks
):
    trials = []

    @jobs.declare(dependencies=["courier"], **retrying(DependencyError))
    def label(address: str):
        with courier.call():
            trials.append(address)
            if address == "bad":
                raise DependencyError("courier", "500")

    bad, good = jobs.call(label, "bad"), jobs.call(label, "good")
    open_breaker(courier)
    for row in (bad, bad, good):
        with locks.client() as client:  # the cooldown is over
            client.hset("sekali:dependency:courier", "open_until", 1)
        assert courier.breaker_state().state == "half-open"
        Operation.objects.filter(pk=row.pk).update(not_before=Now(), due_at=Now())
        jobs.attempt(fresh(row))
    assert (trials, fresh(bad).state, fresh(good).state) == (["bad", "bad", "good"], "dead", "done")


@feature("Circuit breakers and `dependencies`")
@pytest.mark.parametrize("options", [retrying(httpx.HTTPError), {}], ids=["retrying", "plain"])
def test_a_counted_error_names_its_service_and_gets_no_more_retries(jobs, courier, options):
    bank = Dependency("bank", connect_timeout=1, total_timeout=60, failures=[httpx.HTTPError])

    @jobs.declare(**options)
    def pay(status: int):
        with bank.call():
            httpx.Response(status, request=httpx.Request("GET", "/")).raise_for_status()

    @jobs.declare(**options)
    def pay_uncounted():
        httpx.Response(503, request=httpx.Request("GET", "/")).raise_for_status()

    failed, rejected = jobs.call(pay, 503), jobs.call(pay, 401)
    uncounted = jobs.call(pay_uncounted)
    testing.drain(skip_waits=True, raise_errors=False)
    letter = DeadLetter.objects.get(operation=failed)
    assert (letter.category, letter.dependency) == ("dependency", "bank")
    assert DeadLetter.objects.get(operation=rejected).dependency == ""
    assert fresh(failed).attempts == fresh(uncounted).attempts
    assert [result for *_, result in history.calls_of(rejected.history.first())] == ["rejected"]


@feature("Circuit breakers and `dependencies`")
def test_an_unexpected_error_is_logged_although_a_breaker_counts_it(jobs, courier, caplog):
    bank = Dependency("bank", connect_timeout=1, total_timeout=60, failures=[OSError])

    @jobs.declare()
    def pay(is_counted: bool):
        with bank.call():
            raise OSError if is_counted else KeyError

    def errors_logged(is_counted):
        caplog.clear()
        jobs.attempt(jobs.call(pay, is_counted))
        return sum(each.levelname == "ERROR" for each in caplog.records)

    assert errors_logged(True) == errors_logged(False) > 0


@feature("Bulkheads")
@pytest.mark.parametrize("share", [0.75, None])
@pytest.mark.parametrize(
    ("options", "fail_fast"),
    [({"dependencies": ["bank"]}, False), (retrying(OSError), True), ({}, True)],
    ids=["declared", "retrying", "plain"],
)
def test_a_full_bulkhead_makes_a_call_wait(jobs, courier, monkeypatch, share, options, fail_fast):
    bank = Dependency("bank", connect_timeout=1, total_timeout=60, share=share, fail_fast=fail_fast)

    @jobs.declare(**options)
    def pay():
        with bank.call():
            pass

    pool = bulkhead._Pool(-1, 4, on_threads=True, worker="w", runs_operations=not jobs.is_task)
    monkeypatch.setattr(bulkhead, "_pool", pool)
    with bank._bulkhead.place("a"), bank._bulkhead.place("b"), bank._bulkhead.place("c"):
        row = jobs.attempt(jobs.call(pay))
    is_limited = not jobs.is_task or (share and options)
    assert (row.state, row.attempts) == (("pending", 0) if is_limited else ("done", 1))


def wait_twice(jobs, row):
    """Make three attempts, skip the waits between them, and return the call's state."""
    for _ in range(3):
        simulation.skip_ahead()
        row = jobs.attempt(row)
    return row.state


@feature("Bulkheads")
@pytest.mark.parametrize(
    ("options", "fail_fast"),
    [({"dependencies": ["bank"]}, False), (retrying(Exception), True)],
    ids=["declared", "retrying"],
)
def test_only_the_wait_for_a_share_is_left_out_of_the_defer_limit(
    jobs, courier, monkeypatch, settings, options, fail_fast
):
    settings.SEKALI_DEFER_LIMIT = 1000
    bank = Dependency("bank", connect_timeout=1, total_timeout=60, share=0.5, fail_fast=fail_fast)
    pool = bulkhead._Pool(-1, 2, on_threads=True, worker="w", runs_operations=not jobs.is_task)
    monkeypatch.setattr(bulkhead, "_pool", pool)
    monkeypatch.setattr(bulkhead, "MAX_WAIT", 0)
    monkeypatch.setattr(dependency, "delay_after_full_bulkhead", lambda: 5000)

    @jobs.declare(**options)
    def pay():
        with bank.call():
            raise NotReady(600)

    row = jobs.attempt(jobs.call(pay))
    for after_own_wait in ("pending", "dead"):
        with bank._bulkhead.place("another call"):
            assert wait_twice(jobs, row) == "pending"
        jobs.skip_wait()
        assert jobs.attempt(row).state == after_own_wait


@feature("Circuit breakers and `dependencies`")
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize(
    ("options", "state"),
    [({}, "pending"), ({"max_retries": 9}, "dead"), ({"retry_kwargs": {"max_retries": 9}}, "dead")],
)
@pytest.mark.parametrize(
    ("declared", "courier"), [([], FAIL_FAST), (["courier"], {})], indirect=["courier"]
)
def test_endless_retries_outlast_an_open_breaker_but_not_the_tasks_own_wait(
    jobs, courier, locks, settings, declared, options, state
):
    settings.SEKALI_DEFER_LIMIT = 1

    @jobs.declare(
        dependencies=declared,
        for_task={"autoretry_for": (Exception,), "max_retries": None} | options,
    )
    def label():
        with courier.call():
            raise NotReady(600, dependency="courier")

    open_breaker(courier)
    row = jobs.call(label)
    assert wait_twice(jobs, row) == state
    locks.flush()
    simulation.skip_ahead()
    assert jobs.attempt(row).state == state
    assert wait_twice(jobs, row) == "dead"


@feature("Circuit breakers and `dependencies`")
@pytest.mark.parametrize("declared", [[], ["courier"]], ids=len)
@pytest.mark.parametrize("courier", [FAIL_FAST], indirect=True)
def test_a_call_sleeps_through_the_cooldown_unless_the_dispatcher_holds_it(jobs, courier, declared):
    @jobs.declare(dependencies=declared, **retrying(DependencyError))
    def ship():
        open_breaker(courier)
        with courier.call():
            pass

    row = jobs.attempt(jobs.call(ship))
    assert (row.not_before - row.started_at > timedelta(seconds=590)) is not bool(declared)


@feature("`rerun_lost`")
def test_only_a_task_can_choose_not_to_run_again(jobs):
    def pay_out():
        pass

    if jobs.is_task:
        row = jobs.call(jobs.declare(rerun_lost=False)(pay_out))
        assert claims.claim(row.id, row.kind, claimed_by="gone#1", fifo=False)
        rescue.rescue_claims_of("gone")
        assert DeadLetter.objects.get().category == "worker_lost"
    else:
        with pytest.raises((TypeError, ValueError), match="rerun_lost"):
            jobs.declare(rerun_lost=False)(pay_out)
