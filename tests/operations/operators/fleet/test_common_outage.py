"""An outage of most values of ``per`` is a problem, and a few dead endpoints are not."""

from datetime import timedelta

import pytest
from django.db.models import F
from django.db.models.functions import Now

from operations.models import Attempt, HeldValue, Operation
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.figures import common_outage
from operations.operators.diagnostics.notifications import rounds
from operations.store.claiming import held_values
from tests.lab.limited_service import service
from tests.lab.staff import chief
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.fleet.examining import IN_ORDER, JOBS, findings
from tests.operations.operators.fleet.notifying import let_time_pass

__all__ = ["chief", "service"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "locks")]
ADMIN = "/admin/operations/"


@pytest.fixture
def send(service):
    service.declare(minimum=1, per="{account}")
    job = service.job(JOBS, **IN_ORDER)

    def send(numbers, status=200):
        accounts = list(map(str, numbers))
        service.responses = dict.fromkeys(accounts, status)
        service.send(job, *accounts)

    return send


def age(**duration):
    passed = timedelta(**duration)
    HeldValue.objects.update(held_at=F("held_at") - passed)
    Attempt.objects.update(started_at=F("started_at") - passed)
    for model in (Attempt, Operation):
        model.objects.update(finished_at=F("finished_at") - passed)
    let_time_pass(passed.total_seconds())


def problems():
    return [each.problem for each in findings("held values") if not each.advice]


@pytest.mark.parametrize(
    ("total", "down", "is_outage"),
    [
        (4, 4, False),
        (5, 5, True),
        pytest.param(9, 5, True, marks=pytest.mark.quick),
        (10, 5, False),
    ],
)
def test_five_or_more_values_must_outnumber_the_working_ones(send, total, down, is_outage):
    send(range(total))
    send(range(down), 503)
    send(range(down, total))
    expected = [f"crm fails for {down} of {total} recently active values."] * is_outage
    assert problems() == expected
    age(hours=9)
    assert problems() == expected


@pytest.mark.parametrize(
    ("down", "since", "is_outage"), [(4, 0, False), (8, 0, True), (8, 6, True), (8, 7, False)]
)
def test_only_successes_since_the_failures_began_count(send, down, since, is_outage):
    send(range(20))
    send(range(down), 503)
    send(range(down, down + since))
    assert problems() == ["crm fails for 8 of 20 recently active values."] * is_outage


def test_an_endpoint_that_died_just_before_hides_no_outage(send):
    send([99], 503)
    send(range(12))
    send(range(5), 503)
    assert problems()


def test_failures_begin_before_their_breakers_open(send):
    send(range(5), 503)
    send(range(5, 10))
    HeldValue.objects.update(held_at=Now())
    assert problems() == []


def test_endpoints_that_died_long_ago_do_not_count(send):
    send(range(6), 503)
    age(hours=2)
    send([7])
    assert problems() == []


def test_a_call_without_a_request_does_not_show_that_its_value_works(send):
    send(range(5), 503)
    send(range(5, 10))
    Attempt.objects.update(details=None)
    assert problems()


def test_a_busy_value_does_not_hide_the_others_that_work(send, monkeypatch):
    monkeypatch.setattr(common_outage, "CHECKED", 5)
    send(range(10, 15), 503)
    send([1, 2, 3, 4, *[5] * 6])
    assert problems() == []


def test_an_outage_is_told_and_only_a_recovery_resolves_it(send, settings, mailoutbox, monkeypatch):
    def subjects():
        rounds.notify_now(dict(examine(["held values"])))
        return [mail.subject for mail in mailoutbox if "crm fails" in mail.body]

    monkeypatch.setattr(rounds, "sleep", let_time_pass)
    monkeypatch.setattr(rounds, "_FREQUENT", ["held values"])
    settings.SEKALI_NOTIFY = ["ops@example.com"]
    send(range(5), 503)
    assert subjects() == ["Sekali: crm fails for 5 of 5 recently active values"]
    age(hours=3)
    send([7])
    assert len(subjects()) == 1
    for account in "01234":
        held_values.release("crm", account)
    assert "Resolved" in subjects()[1]


def test_no_page_calls_the_service_closed(send, chief):
    send([9])
    task = f"kindcontrol/{Operation.objects.get().kind}/change"
    for down, state in (([], "closed"), ([0], "values held"), (range(1, 5), "open")):
        send(down, 503)
        assert f">{state}</span>" in read(chief, f"{ADMIN}service/")
        for page in ("overview", "kindcontrol", task):
            assert f">crm: {state}<" in read(chief, f"{ADMIN}{page}/")
    assert '../service/">crm fails for 5 of 6' in read(chief, f"{ADMIN}overview/")


@pytest.mark.parametrize(("total", "is_failing"), [(3, True), (9, False)])
def test_a_task_that_only_fails_is_red_unless_most_values_work(send, chief, total, is_failing):
    send(range(total))
    age(minutes=10)
    send(range(3), 503)
    page = read(chief, f"{ADMIN}overview/")
    assert ("state-failing" in page, "All recent attempts" in page) == (is_failing, is_failing)


def test_a_task_stays_red_between_distant_retries_until_a_call_succeeds(service, chief):
    service.declare(minimum=9)
    service.responses = dict.fromkeys("abc", 503)
    service.send(job := service.job(JOBS, **IN_ORDER), *"abc")
    age(minutes=10)
    assert "All recent attempts" in read(chief, f"{ADMIN}overview/")
    service.send(job, "d")
    assert "state-failing" not in read(chief, f"{ADMIN}overview/")
