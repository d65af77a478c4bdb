"""Each remedy in the changelog restores former behaviour. Its test also runs without it."""

# ruff: noqa: S102, S307  (the code comes from the manual)

import inspect
import re
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import wraps

import pytest
from celery import chord
from celery.exceptions import Ignore

from locks import leased
from operations import DependencyError, NotReady, Refused
from operations.models import DeadLetter, Operation
from operations.states import dead_letters
from operations.testing import drain
from tests.contract.conftest import _own_applications, durable_app, jobs
from tests.contract.job_declarations import courier
from tests.docs.pages import read
from tests.operations.celery_tasks import declare
from tests.operations.celery_tasks.canvas_app import tasks
from tests.operations.celery_tasks.console_tasks import preview

pytestmark = [pytest.mark.slow, pytest.mark.defaults("")]

__all__ = ["_own_applications", "courier", "durable_app", "jobs", "tasks"]

IN_LINE = {"resource": "account", "order": "fifo", "on_dead": "block"}


def printed(code):
    assert f"`{code}`" in read("../CHANGELOG")
    return code


@pytest.fixture(params=[True, False], ids=["remedy", "control"])
def is_remedied(request):
    return request.param


@pytest.fixture
def options(is_remedied):
    """The task options that the page prints, or none for the control."""
    text = re.search(r"^@shared_task(\(autoretry_for.*)", read("../CHANGELOG"), re.MULTILINE)[1]
    return eval(f"dict{text}") if is_remedied else {}


@pytest.fixture
def task(db, durable_app):
    return lambda **options: lambda function: declare(durable_app, function, **options)


def states_and_attempts():
    return list(Operation.objects.order_by("seq").values_list("state", "attempts"))


def test_a_refused_call_runs_once_and_blocks_its_line(task, options):
    @task(sekali=IN_LINE, **options)
    def book():
        raise Refused("closed")

    book.delay(), book.delay()
    drain(skip_waits=True)
    assert states_and_attempts() == (
        [("dead", 1), ("pending", 0)] if options else [("failed", 1)] * 2
    )


def test_the_replay_of_a_refused_part_finishes_its_chord(tasks, options):
    refusals = [Refused("closed")]

    def book():
        if refusals:
            raise refusals.pop()
        return "booked"

    chord([declare(tasks.app, book, **options).si(), tasks.part.si("b")], tasks.body.s()).delay()
    tasks.work()
    for letter in DeadLetter.objects.all():
        dead_letters.replay(letter.pk, by=None)
    tasks.work()
    assert tasks.bodies == ([["booked", "b"]] if options else [])


@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_on_failure_runs_at_once_behind_an_open_breaker(jobs, courier, options, is_remedied):
    failures = []
    options["autoretry_for"] = DependencyError, *options.get("autoretry_for", ())

    @jobs.declare(for_task=options | {"on_failure": lambda *_: failures.append(1)})
    def label():
        with courier.call():
            pass

    with suppress(DependencyError), courier.call():
        raise DependencyError("courier")
    state = jobs.attempt(jobs.call(label)).state
    assert (state, failures) == (("dead", [1]) if is_remedied else ("pending", []))


@pytest.mark.parametrize("draining", ["drain(skip_waits=True)", "drain(once=True)"])
def test_drain_runs_a_task_that_is_not_ready_once(task, options, draining):
    runs = []

    @task(**options)
    def fetch():
        runs.append(1)
        if len(runs) < 3:
            raise NotReady(0)

    fetch.delay()
    eval(printed(draining))
    assert len(runs) == (1 if options or "once" in draining else 3)


@pytest.mark.parametrize(
    ("how", "states"),
    [("store", ["done"] * 2), ("throw", ["failed"] * 2), ("control", ["dead", "pending"])],
)
def test_a_reported_failure_blocks_no_line(task, durable_app, broker, how, states):
    durable_app.conf.result_backend = None if how == "throw" else broker.url

    @task(bind=True, throws=(ValueError,), sekali=IN_LINE)
    def convert(self):
        error = ValueError("no video")
        if how == "throw":
            raise error
        if how == "store":
            eval(printed('self.backend.store_result(self.request.id, error, "FAILURE")'))
        else:
            self.update_state(state="FAILURE", meta=error)
        raise Ignore

    first, _ = convert.delay(), convert.delay()
    drain()
    assert (first.state, [state for state, _ in states_and_attempts()]) == ("FAILURE", states)


def test_retry_backoff_max_limits_the_delay(task, is_remedied):
    @task(autoretry_for=(DependencyError,), retry_backoff=60, retry_backoff_max=60)
    def refund():
        error = DependencyError("bank", retry_after=7200)
        if is_remedied:
            exec(printed("error.retry_after = 0"))
        raise error

    refund.delay()
    drain(once=True)
    row = Operation.objects.get()
    assert (row.not_before - row.started_at < timedelta(hours=1)) is is_remedied


def test_the_link_of_a_refusal_keeps_a_public_key(jobs, settings, is_remedied):
    key = "k7Qm2Xw9Lp4Zr8Tn3Vb6"
    setattr(settings, printed("MAPS_API_KEY_PUBLIC" if is_remedied else "MAPS_API_KEY"), key)

    @jobs.declare()
    def deliver():
        raise Refused("too_far", f"See https://maps.example/embed?key={key}")

    assert (key in jobs.attempt(jobs.call(deliver)).error["detail"]) is is_remedied


def test_a_refusal_keeps_a_public_word_of_the_secrets(jobs, settings, is_remedied):
    secrets = settings.SECRETS = {"mail": "quiet-river"}
    place = printed('SECRETS["shop_public"]') if is_remedied else 'SECRETS["shop"]'
    exec(f"{place} = 'Lakeside'", {"SECRETS": secrets})

    @jobs.declare()
    def deliver():
        raise Refused("closed", "Lakeside is closed, says quiet-river")

    detail = jobs.attempt(jobs.call(deliver)).error["detail"]
    assert ("Lakeside" in detail, "quiet-river" in detail) == (is_remedied, False)


@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_a_time_limit_fits_a_timedelta(jobs, is_remedied):
    @jobs.declare()
    def export():
        pass

    code = printed("min(kind.time_limit, 10**9)") if is_remedied else "kind.time_limit"
    with nullcontext() if is_remedied else pytest.raises(OverflowError):
        assert timedelta(seconds=eval(code, {"kind": jobs.kind_of(export)})).days == 11_574


@pytest.mark.parametrize(
    "options", [{}, {"bind": True, "autoretry_for": (OSError,)}], ids=["plain", "bound"]
)
def test_a_signature_above_leased_removes_the_doubt(database, durable_app, is_remedied, options):
    def ship(carrier, shop, parcel=None):
        pass

    def bound(self, carrier, shop, parcel=None):
        pass

    function = leased("shop:{shop}", ttl=30)(bound if options else ship)

    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    code = printed("inspect.signature(function)" + (".replace()" if is_remedied else ""))
    wrapper.__signature__ = eval(code, {"inspect": inspect, "function": function})
    declare(durable_app, wrapper, name="shop.ship", **options).delay("post", 5)
    assert f"cancel: {is_remedied:d}" in preview("shop=5")
