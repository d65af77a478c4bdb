"""``rate`` and ``per`` of a ``Dependency`` have the same effect on tasks and operations."""

from contextlib import suppress
from datetime import timedelta

import httpx
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db.models.functions import Now

from operations import Dependency, testing
from operations.models import HeldValue, Operation
from operations.store.claiming import rates
from tests.contract import feature
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.limited_service import LimitedService, pass_time, service

__all__ = ["service"]

pytestmark = pytest.mark.slow
rate, per = feature("A dependency's `rate`"), feature("A dependency's `per`")


@pytest.mark.quick
@rate
@pytest.mark.parametrize(("template", "served"), [("", ["ann"]), ("{account}", ["ann", "bob"])])
def test_all_that_list_a_dependency_share_its_rate(service, jobs, template, served):
    service.declare(rate="1/h", per=template)
    service.send(service.job(jobs), "ann")
    service.send(service.job(jobs, "pull"), "ann", "bob")
    assert service.requests == served


@pytest.mark.quick
@per
def test_a_failing_value_gets_only_trials_until_it_recovers(service, jobs):
    service.declare(per="{account}")
    service.responses["ann"] = 503
    service.send(service.job(jobs), *["ann"] * 6, "bob")
    assert service.work() == ["ann", "ann", "bob"]
    pass_time(minutes=3)
    assert service.work() == ["ann"]
    assert HeldValue.objects.get().cooldown == 120
    service.responses.clear()
    assert service.work() == []
    pass_time(minutes=5)
    assert service.work() == ["ann"] * 3


@per
@pytest.mark.parametrize("statuses", [(404, 301, 401), (503, 200, 503), (503, 404, 503)])
def test_only_outages_in_a_row_open_the_breaker(service, jobs, statuses):
    service.declare(per="{account}")
    job = service.job(jobs)
    for service.responses["ann"] in (*statuses, 200):
        service.send(job, "ann")
    assert len(service.requests) == 4


@pytest.mark.in_ci("*-limits0-*")
@rate
@pytest.mark.parametrize("has_redis", [True, False])
@pytest.mark.parametrize(
    ("limits", "passing"),
    [({"rate": "99/s"}, []), ({"per": "{account}"}, ["bob"]), ({}, ["ann", "bob"])],
)
def test_a_retry_after_holds_other_calls_for_at_most_an_hour(
    service, jobs, settings, limits, passing, has_redis
):
    if not has_redis:
        settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    service.declare(minimum=9, **limits)
    service.responses["ann"], service.retry_after = 429, "86400"
    service.send(service.job(jobs, atomic=True), "ann")
    service.responses.clear()
    service.send(service.job(jobs, "pull"), "ann", "bob")
    pass_time(minutes=50)
    assert service.work() == ["ann", *passing]
    pass_time(minutes=10)
    assert sorted(service.work() + passing) == ["ann", "bob"]


@per
def test_the_wait_is_not_deferred_time(service, jobs):
    job = service.held(jobs, waiting=0)
    call = jobs.call(job, "ann")
    Operation.objects.filter(pk=call.pk).update(deferred_since=Now() - timedelta(days=1))
    call = jobs.attempt(call)
    assert (call.state, call.attempts, call.deferrals, call.deferred_since) == (
        "pending",
        0,
        0,
        None,
    )


@per
@pytest.mark.parametrize("limits", [{}, {"rate": "99/s"}])
def test_removing_per_releases_the_calls(service, jobs, limits):
    service.held(jobs, waiting=3)
    service.responses.clear()
    rates.tidy()
    assert service.work() == []
    service.declare(**limits)
    service.job(jobs)
    rates.tidy()
    assert service.work() == ["ann"] * 3


@per
@pytest.mark.parametrize("limits", [{"per": "{account}"}, {"rate": "99/s", "per": "{account}"}])
def test_calls_from_before_per_share_no_breaker(service, jobs, limits):
    service.declare()
    job, accounts = service.job(jobs), ["ann"] * 3 + ["bob"]
    for account in accounts:
        jobs.call(job, account)
    service.declare(**limits)
    service.job(jobs)
    service.responses["ann"] = 503
    assert service.work() == accounts


@per
def test_rate_key_names_another_parameter(service, jobs):
    service.declare(per="{customer}")
    assert jobs.call(service.job(jobs, rate_key="{account}"), "ann").rate_key == "ann"


@per
def test_drain_ignores_rates_and_holds(service, jobs):
    service.declare(rate="1/h", per="{account}")
    service.responses["ann"], service.retry_after = 429, "600"
    job = service.job(jobs)
    for _ in range(3):
        jobs.call(job, "ann")
    testing.drain(raise_errors=False)
    assert (len(service.requests), HeldValue.objects.count()) == (3, 0)


@rate
@pytest.mark.parametrize(
    ("limits", "options", "message"),
    [
        ({"rate": "1/s"}, {"rate": "2/s"}, "set the rate only there"),
        ({"rate": "1/s"}, {"rate_key": "{account}"}, "would multiply"),
        ({"per": "{customer}"}, {}, "per of crm names 'customer'"),
        ({"rate": "1/s"}, {"dependencies": [LimitedService.NAME, "mail"]}, "crm and mail"),
    ],
)
def test_options_that_would_escape_the_limits_are_rejected(service, jobs, limits, options, message):
    service.declare(**limits)
    Dependency("mail", connect_timeout=1, total_timeout=1, rate="1/s")
    with pytest.raises(ImproperlyConfigured, match=message):
        service.job(jobs, **options)


@rate
def test_a_rate_that_comes_after_its_task_is_rejected(service, jobs):
    service.job(jobs)
    with pytest.raises(ValueError, match="must be imported before"):
        Dependency(LimitedService.NAME, connect_timeout=1, total_timeout=1, rate="1/s")


@per
@pytest.mark.parametrize(("successes", "finished"), [(2, 4), (1, 2)])
def test_an_attempt_with_mostly_successes_restarts_the_count(service, jobs, successes, finished):
    service.declare(per="{account}")
    service.responses["ann"] = 503

    @jobs.declare(dependencies=["crm"])
    def load(account: str):
        with suppress(httpx.HTTPError):
            for each in [*["page"] * successes, account]:
                service.request(each)

    states = [jobs.attempt(jobs.call(load, "ann")).state for _ in range(4)]
    assert states.count("done") == finished
