"""A dependency holds the calls that declare it before they start, and interrupts none."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest
from django.db.models.functions import Now

from locks import Lease, LeaseHeld, leased
from operations import Dependency, DependencyError, NotReady, testing
from operations.dependencies import BreakerPolicy, RetryBudget, bulkhead, dependency, hanging
from operations.models import Attempt, DeadLetter, Operation
from operations.running.attempts.lease_waits import WaitsForHolder
from tests.contract import feature
from tests.contract.job_declarations import retrying
from tests.lab.breakers import pass_time  # noqa: F401
from tests.lab.closed_port import CLOSED_PORT

pytestmark = pytest.mark.slow

BREAKERS = feature("Circuit breakers and `dependencies`")
COOLDOWN = 200
POLICY = BreakerPolicy(
    minimum=3, window=600, cooldown=COOLDOWN, longest_cooldown=4 * COOLDOWN, ramp_start=100
)


class Crm:
    """A service, and jobs whose argument lists the statuses of their requests."""

    def __init__(self, jobs, age):
        self.jobs, self.age, self.starts, self.requests, self.headers = jobs, age, 0, [], {}
        self.declare()

    def declare(self, name="crm", breaker=POLICY, **options):
        dependency._registered.pop(name, None)
        timeouts = {"connect_timeout": 100, "total_timeout": 100}
        self.service = Dependency(
            name, failures=[httpx.HTTPError], breaker=breaker, **timeouts, **options
        )
        return self.service

    def request(self, status):
        with self.service.call():
            self.requests.append(status)
            request = httpx.Request("POST", "http://crm.test/")
            httpx.Response(status, headers=self.headers, request=request).raise_for_status()

    def ignoring_errors(self, *statuses):
        for status in statuses:
            with suppress(httpx.HTTPError):
                self.request(status)

    def job(self, name="push", each=None, dependencies=("crm",), retried=httpx.HTTPError):
        def function(statuses: list[int]):
            self.starts += 1
            for status in statuses:
                (each or self.request)(status)

        function.__name__ = name
        job = self.jobs.declare(dependencies=list(dependencies), **retrying(retried))(function)
        return lambda *statuses: self.jobs.attempt(self.jobs.call(job, list(statuses)))

    def again(self, row):
        Operation.objects.filter(pk=row.pk).update(not_before=Now(), due_at=Now())
        return self.jobs.attempt(row)

    def half_open(self):
        self.ignoring_errors(503, 503, 503)
        self.age(COOLDOWN)

    @property
    def state(self):
        return self.service.breaker_state().state.replace("recovering", "closed")


@pytest.fixture
def crm(jobs, monkeypatch, request):
    monkeypatch.setattr(dependency, "_registered", {})
    monkeypatch.setattr(bulkhead, "_pool", None)
    return Crm(jobs, request.getfixturevalue("pass_time"))


@pytest.fixture(params=["shared", "without Redis"])
def either(request, crm, settings):
    if request.param != "shared":
        settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"


@pytest.mark.quick
@BREAKERS
def test_a_running_call_goes_on_and_only_declared_calls_wait(crm, either):
    push = crm.job(each=crm.ignoring_errors)
    assert push(503, 503, 503, 503, 200).state == "done"
    assert (crm.state, len(crm.requests)) == ("open", 5)
    held = push(200)
    assert (held.state, held.attempts, crm.starts) == ("pending", 0, 1)
    assert crm.job("unlisted", dependencies=[])(200).state == "done"


@BREAKERS
def test_with_fail_fast_the_breaker_interrupts_a_call(crm):
    crm.declare(fail_fast=True)
    assert crm.job(each=crm.ignoring_errors)(503, 503, 503, 503, 200).state == "pending"
    assert len(crm.requests) == 3


@pytest.mark.in_ci("*-shared-*")
@BREAKERS
@pytest.mark.parametrize(
    ("statuses", "state"),
    [
        ([], "half-open"),
        ([200], "closed"),
        ([503], "open"),
        ([200, 503], "open"),
        ([200, 200, 503], "closed"),
    ],
)
def test_what_a_trial_decides(crm, either, statuses, state):
    crm.half_open()
    crm.job()(*statuses)
    assert (crm.starts, crm.state) == (1, state)


@BREAKERS
def test_a_trials_first_request_decides_even_if_it_is_late_and_in_a_thread(crm, either):
    seen = []

    def request(status):
        seen.append(crm.state)  # no second trial starts
        crm.age(COOLDOWN)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(crm.request, status).result()
        seen.append(crm.state)

    crm.job("fail", each=crm.ignoring_errors)(503, 503, 503)
    crm.age(COOLDOWN)
    crm.job(each=request)(200)
    assert seen == ["open", "closed"]


@BREAKERS
def test_a_trial_without_a_request_lets_the_breaker_expire(crm, locks):
    crm.half_open()
    with locks.client() as client:
        client.expire("sekali:dependency:crm", 500)
        crm.job()()
        assert 0 < client.ttl("sekali:dependency:crm") <= 500


@BREAKERS
def test_another_dependencys_refusal_passes_the_trial_on(crm):
    crm.half_open()
    first = crm.service
    crm.declare("mail")
    crm.ignoring_errors(503, 503, 503)
    assert "mail is open" in crm.job(dependencies=["crm", "mail"])(200).deferred_why
    assert first.breaker_state().state == "half-open"


@BREAKERS
def test_a_call_that_waits_for_a_lease_passes_the_trial_on(crm, jobs):
    @jobs.declare(dependencies=["crm"])
    @leased("ledger", ttl=600)
    def book():
        crm.request(200)

    crm.half_open()
    with ThreadPoolExecutor(1) as other:
        lease = Lease("ledger", ttl=600, until_commit=False)
        assert other.submit(lease.acquire).result()
        row = jobs.attempt(jobs.call(book))
        other.submit(lease.release).result()
    assert (row.state, row.attempts, crm.state) == ("pending", 0, "half-open")
    with pytest.raises(LeaseHeld), crm.service.call():
        raise WaitsForHolder(1)
    assert crm.state == "half-open"
    assert (crm.again(row).state, crm.state) == ("done", "closed")


@BREAKERS
def test_drain_holds_no_call(crm):
    crm.ignoring_errors(503, 503, 503)
    assert crm.job()(200).state == "pending"
    testing.drain(skip_waits=True)
    assert (crm.starts, crm.state) == (1, "open")


@BREAKERS
def test_the_ramp_holds_calls_before_they_start(crm):
    crm.declare(breaker=BreakerPolicy(minimum=1, ramp_start=1, ramp_doubling=9000, ramp=9000))
    crm.half_open()
    push = crm.job()
    held = next(row for _ in range(50) if (row := push(200, 200)).state == "pending")
    assert "recovering" in held.deferred_why
    assert crm.starts == Operation.objects.filter(state="done").count()


@BREAKERS
def test_only_the_requests_of_declared_retries_spend_the_budget(crm, either):
    one_retry = RetryBudget(share=0, floor=1.5 / 600, window=600)
    crm.declare(breaker=BreakerPolicy(minimum=100), budget=one_retry)
    push, unlisted = crm.job(), crm.job("unlisted", dependencies=[])
    silent = crm.job("silent", each=lambda status: status / 0, retried=ZeroDivisionError)
    rows = [crm.again(job(503)) for job in (unlisted, silent, push, push, unlisted)]
    assert [row.attempts for row in rows] == [2, 2, 2, 1, 2]
    assert crm.starts == 9


@feature("Bulkheads")
def test_a_declared_call_needs_a_place_for_its_whole_attempt(crm):
    places, free = crm.declare(share=0.5)._bulkhead, []
    bulkhead.set_pool(2, on_threads=True)

    def look(_):
        with places.place("another call") as has_place:
            free.append(has_place)

    push = crm.job(each=look)
    push(200)
    look(None)
    assert free == [False, True]
    with places.place("another call"):
        assert (push(200).state, crm.starts) == ("pending", 1)
        assert crm.job("unlisted", dependencies=[])(200).state == "done"


@BREAKERS
def test_an_undeclared_task_is_named_once_if_it_retries(crm, caplog):
    crm.declare(breaker=BreakerPolicy(minimum=100))
    unlisted = crm.job("unlisted", dependencies=[])
    fallback = crm.job("fallback", each=crm.ignoring_errors, dependencies=[])
    rows = [job(503) for job in (unlisted, unlisted, fallback, crm.job())]
    named = [each.task for each in caplog.records if "dependency_not_listed" in each.getMessage()]
    assert named == [rows[0].kind]


@BREAKERS
@pytest.mark.parametrize(("declared", "state"), [(["crm"], "open"), ([], "closed")])
def test_a_view_closes_no_breaker_while_calls_fail(crm, either, declared, state):
    crm.job(each=crm.ignoring_errors, dependencies=declared)(503, 503, 503)
    crm.request(200)
    assert crm.state == state
    crm.age(901)
    crm.request(200)
    assert crm.state == "closed"


@BREAKERS
def test_a_views_trial_closes_the_breaker_while_calls_fail(crm):
    crm.declare(fail_fast=True)
    crm.job(each=crm.ignoring_errors)(503, 503, 503)
    crm.age(COOLDOWN)
    crm.request(200)
    assert crm.state == "closed"


@BREAKERS
def test_views_wait_one_at_a_time_until_one_gets_a_response(crm, either, monkeypatch):
    def time_out(_):
        with suppress(httpx.HTTPError), crm.service.call():
            raise httpx.ReadTimeout("slow")

    monkeypatch.setattr(hanging, "SLOW", 0)
    crm.job(each=time_out)(0, 0, 0)
    with crm.service.call(), pytest.raises(NotReady):
        crm.request(200)
    with crm.service.call():
        crm.request(200)
    assert (crm.state, crm.requests) == ("open", [200])


@BREAKERS
@pytest.mark.parametrize("end", ["success", "time"])
def test_an_outage_is_resolved_by_a_call_or_after_15_minutes(crm, locks, end):
    push = crm.job(each=crm.ignoring_errors)
    push(503, 503, 503)
    assert crm.service.close_breaker()
    assert list(dependency.without_response()) == ["crm"]
    with locks.client() as client:
        client.delete("sekali:dependency:crm")  # as after a few idle minutes
    crm.request(200)
    assert list(dependency.without_response()) == ["crm"]
    if end == "success":
        push(200)
    else:
        crm.age(901)
    assert list(dependency.without_response()) == []


def hours_until_retry(row):
    assert (row.state, row.attempts) == ("pending", 1)
    return round((row.not_before - row.started_at).total_seconds() / 3600)


@BREAKERS
@pytest.mark.parametrize(("status", "header", "hours"), [(429, "7200", 2), (403, "1800000000", 24)])
def test_a_listed_errors_header_delays_the_retry(crm, status, header, hours):
    crm.headers = {"Retry-After": header}
    assert hours_until_retry(crm.job(dependencies=[])(status)) == hours


@BREAKERS
@pytest.mark.parametrize("error_type", [DependencyError, LookupError])
def test_the_header_of_a_cause_delays_the_retry(crm, error_type):
    def translating(status):
        try:
            crm.request(status)
        except httpx.HTTPError as error:
            raise error_type("crm") from error

    crm.headers = {"Retry-After": "7200"}
    assert hours_until_retry(crm.job(each=translating, retried=error_type)(429)) == 2


@BREAKERS
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_a_tasks_own_countdown_wins_over_the_header(crm, jobs):
    @jobs.declare(for_task={"bind": True})
    def push(self):
        try:
            crm.request(429)
        except httpx.HTTPError as error:
            raise self.retry(exc=error, countdown=3600) from error

    crm.headers = {"Retry-After": "7200"}
    assert hours_until_retry(jobs.attempt(jobs.call(push))) == 1


@BREAKERS
def test_a_retried_error_keeps_its_class_and_its_service(crm):
    crm.again(crm.job(dependencies=["mail", "crm"])(503))
    for model in (Attempt, DeadLetter):
        stored = set(model.objects.values_list("error_type", "dependency"))
        assert stored == {("HTTPStatusError", "crm")}
