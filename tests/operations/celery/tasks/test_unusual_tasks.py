"""Tasks and endpoints that override what Sekali does by default, or what Celery provides."""

import inspect
import os
from datetime import timedelta
from functools import wraps

import pytest
from celery import Task, chord
from celery.exceptions import Ignore
from rest_framework.response import Response

from locks import leased
from operations import DependencyError, NotReady, Refused
from operations.api import SubmitView
from operations.celery.child import tracing
from operations.models import DeadLetter, Operation
from operations.store.ended import dead_letters
from operations.testing import drain
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import tasks
from tests.lab.durable.console_tasks import preview
from tests.lab.jobs import jobs
from tests.lab.submit_site import site
from tests.locks.cache.cached_counter import CachedCounter

pytestmark = pytest.mark.slow

__all__ = ["jobs", "site", "tasks"]

IN_LINE = {"resource": "account", "order": "fifo", "on_dead": "block"}
for_tasks = pytest.mark.parametrize("jobs", ["task"], indirect=True)


@pytest.fixture(params=[True, False], ids=["listed", "default"])
def options(request):
    """The options that make ``NotReady`` and ``Refused`` ordinary errors, or none."""
    names = ("autoretry_for", "dont_autoretry_for") if request.param else ()
    return dict.fromkeys(names, (NotReady, Refused))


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
    drain(skip_waits=True, raise_errors=False)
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


@pytest.mark.parametrize(
    ("how", "states"),
    [("throw", ["failed"] * 2), ("store", ["dead", "pending"]), ("update", ["dead", "pending"])],
)
def test_only_a_failure_in_throws_blocks_no_line(task, durable_app, broker, how, states):
    durable_app.conf.result_backend = None if how == "throw" else broker.url

    @task(bind=True, throws=(ValueError,), sekali=IN_LINE)
    def convert(self):
        error = ValueError("no video")
        if how == "throw":
            raise error
        if how == "store":
            self.backend.store_result(self.request.id, error, "FAILURE")
        else:
            self.update_state(state="FAILURE", meta=error)
        raise Ignore

    first, _ = convert.delay(), convert.delay()
    drain(raise_errors=False)
    assert (first.state, [state for state, _ in states_and_attempts()]) == ("FAILURE", states)


@pytest.mark.parametrize("is_cleared", [True, False])
def test_retry_backoff_max_applies_only_without_retry_after(task, is_cleared):
    @task(autoretry_for=(DependencyError,), retry_backoff=60, retry_backoff_max=60)
    def refund():
        error = DependencyError("bank", retry_after=7200)
        if is_cleared:
            error.retry_after = 0
        raise error

    refund.delay()
    drain(once=True)
    row = Operation.objects.get()
    assert (row.not_before - row.started_at < timedelta(hours=1)) is is_cleared


@pytest.mark.parametrize(
    "options", [{}, {"bind": True, "autoretry_for": (OSError,)}], ids=["plain", "bound"]
)
@pytest.mark.parametrize("is_own", [True, False])
def test_an_own_signature_above_leased_removes_the_doubt(database, durable_app, is_own, options):
    def ship(carrier, shop, parcel=None):
        pass

    def bound(self, carrier, shop, parcel=None):
        pass

    function = leased("shop:{shop}", ttl=30)(bound if options else ship)

    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    signature = inspect.signature(function)
    wrapper.__signature__ = signature.replace() if is_own else signature
    declare(durable_app, wrapper, name="shop.ship", **options).delay("post", 5)
    assert f"cancel: {is_own:d}" in preview("shop=5")


def work():
    pass


@for_tasks
@pytest.mark.parametrize(("limit", "is_endless"), [(lambda: None, True), (lambda: 1 / 0, False)])
def test_max_retries_is_read_only_when_it_is_needed(jobs, limit, is_endless):
    reads = []

    class Base(Task):
        @property
        def max_retries(self):
            reads.append(1)
            return limit()

    task = jobs.declare(for_task={"base": Base})(work)
    assert (jobs.attempt(jobs.call(task)).state, reads) == ("done", [])
    assert jobs.kind_of(task).task.retries_for_ever is is_endless


@for_tasks
@pytest.mark.parametrize("option", ["invalidates", "atomic"])
def test_a_started_task_names_its_node(jobs, durable_app, broker, monkeypatch, option):
    durable_app.conf.result_backend = broker.url
    read = tracing._read

    def on_named_node(*delivery):
        args, kwargs, request = read(*delivery)
        return args, kwargs, request | {"hostname": "reports@shop"}

    monkeypatch.setattr(tracing, "_read", on_named_node)
    options = {"invalidates": [CachedCounter().entry.on(name="a")], "atomic": True}

    @jobs.declare(for_task={"bind": True, "track_started": True}, **{option: options[option]})
    def change(self):
        return self.AsyncResult(self.request.id).info["hostname"]

    call = change.delay()
    jobs.work()
    assert call.result == "reports@shop"


class PartnerGone(LookupError):
    pass


def of_former_partner(_):
    raise PartnerGone


@for_tasks
@pytest.mark.parametrize(
    ("scope", "status", "logged"),
    [
        (of_former_partner, 410, []),
        (lambda _: os.environ["UNSET_SIGNING_SECRET"], 500, ["ERROR"]),
        (lambda request: request.headers["X-Partner"], 400, ["WARNING"]),
        (lambda request: request.query_params["partner"], 400, ["WARNING"]),
    ],
    ids=["own", "environment", "header", "parameter"],
)
def test_only_what_a_request_lacks_is_a_missing_scope(jobs, site, caplog, scope, status, logged):
    class Hook(SubmitView):
        def get_scope(self, request):
            return scope(request)

        def handle_exception(self, error):
            if isinstance(error, PartnerGone):
                return Response(status=410)
            return super().handle_exception(error)

    site.serve(jobs.declare()(work), Hook)
    assert site.post().status_code == status
    assert [each.levelname for each in caplog.records if each.exc_info] == logged
