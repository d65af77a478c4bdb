"""What a kind says about a Celery task, and how a stored call is read."""

import inspect
import math
from functools import wraps

import pytest

from operations import operation
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.formats.stored_call import StoredCall
from operations.models import Operation
from operations.operators.diagnostics.doctor.work import check_time_limits
from operations.testing import drain


def ship(order, express=False):
    pass


def task_of(app, **options):
    return app.task(ship, name="ship", shared=False, lazy=False, **options)


@pytest.mark.parametrize("atomic", [False, True])
def test_a_kind_gives_true_answers_about_its_task(app_with_db, atomic):
    kind = declaration.kind_of(task_of(app_with_db, sekali={"atomic": atomic}))
    assert kind.task.get_signature() == inspect.signature(ship)
    assert (kind.atomic, kind.handler_in_transaction) == (atomic, False)
    assert kind.time_limit == kind.soft_time_limit == math.inf


def test_an_operation_has_no_task():
    kind = operation("ship")(ship).kind
    assert (kind.task, kind.handler_in_transaction) == (None, True)


def test_doctor_copes_with_a_project_without_any_time_limit(durable_app, db, monkeypatch):
    kind = declaration.kind_of(task_of(durable_app))
    monkeypatch.setattr(registry, "_kinds", {kind.name: kind})
    assert not list(check_time_limits())


def test_a_stored_call_is_read_as_it_was_made(durable_app, db):
    result = task_of(durable_app).apply_async([7], {"express": True}, queue="post", time_limit=9)
    call = StoredCall(Operation.objects.get().payload)
    assert (call.task_id, call.task_name, call.queue) == (result.id, "ship", "post")
    assert (call.args, call.kwargs, call.time_limits) == ([7], {"express": True}, [9, None])
    assert (call.chosen, call.is_erased) == (["time_limit", "queue"], False)
    erased = StoredCall(call.erased(""))
    assert (erased.task_id, erased.args, erased.is_erased) == (result.id, [], True)


@pytest.mark.parametrize(
    ("payload", "queue"),
    [
        ({}, ""),
        ({"celery": "a vegetable"}, ""),
        ({"celery": {"sekali": None, "delivery_info": None}}, ""),
        ({"celery": {"delivery_info": {"routing_key": "of release 0.4"}}}, "of release 0.4"),
    ],
)
def test_a_payload_without_notes_can_be_read(payload, queue):
    values = dict(inspect.getmembers(StoredCall(payload)))
    assert (values["queue"], values["chosen"], values["is_opaque"]) == (queue, None, False)


def test_a_decorator_may_keep_the_bound_task_from_its_function(durable_app, db):
    seen = []

    def sweep(*, days=1):
        seen.append(days)

    wrapper = wraps(sweep)(lambda _task, **kwargs: sweep(**kwargs))
    task = durable_app.task(wrapper, name="sweep", bind=True, shared=False, lazy=False)
    task.delay(days=7)
    assert declaration.kind_of(task).task.by_name(Operation.objects.get().payload) == {"days": 7}
    drain()
    assert (seen, Operation.objects.get().state) == ([7], "done")
