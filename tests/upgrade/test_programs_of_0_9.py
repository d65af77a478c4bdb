"""What programs of release 0.9.0 rely on."""

import os
import pickle

import pytest
from celery import Task
from rest_framework.response import Response

from operations import Handle
from operations.api import SubmitView
from operations.celery.child import tracing
from tests.contract.conftest import _own_applications, durable_app, jobs, site
from tests.locks.cache.cached_counter import CachedCounter

pytestmark = [pytest.mark.slow, pytest.mark.defaults("")]

__all__ = ["_own_applications", "durable_app", "jobs", "site"]

for_tasks = pytest.mark.parametrize("jobs", ["task"], indirect=True)


def work():
    pass


@pytest.mark.quick
def test_a_pickled_handle_works(jobs):
    id = jobs.call(jobs.declare()(work)).id
    old = Handle.__new__(Handle)
    vars(old).update(id=id, _row={})
    handle, current = pickle.loads(pickle.dumps([old, Handle(id)]))  # noqa: S301
    assert (handle.cancel(), handle.state, {handle, current}) == (True, "cancelled", {Handle(id)})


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
