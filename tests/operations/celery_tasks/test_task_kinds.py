"""What a kind says about a Celery task, and how a stored call is read."""

import inspect
import math
from dataclasses import replace
from functools import wraps

import pytest

from operations import operation
from operations.celery.tasks import declaration, durability
from operations.diagnostics.doctor.work import check_time_limits
from operations.kinds import registry
from operations.models import Operation
from operations.testing import drain
from sekali.stored_call import StoredCall


def ship(order, express=False):
    pass


def task_of(app, **options):
    return app.task(ship, name="ship", shared=False, lazy=False, **options)


@pytest.mark.parametrize("atomic", [False, True])
def test_a_kind_gives_true_answers_about_its_task(either_app, atomic):
    kind = declaration.kind_of(task_of(either_app, sekali={"atomic": atomic}))
    assert kind.task.signature() == inspect.signature(ship)
    assert kind.runs_on_celery_worker == (either_app in durability.applications)
    assert (kind.atomic, kind.handler_in_transaction) == (atomic, False)
    assert kind.time_limit == kind.soft_time_limit == math.inf


def test_an_operation_has_no_task():
    kind = operation("ship")(ship).kind
    assert (kind.task, kind.runs_on_celery_worker, kind.handler_in_transaction) == (
        None,
        False,
        True,
    )


def test_the_attributes_that_moved_to_the_task_can_still_be_read(durable_app):
    of_task, other = declaration.kind_of(task_of(durable_app)), operation("ship")(ship).kind
    expected = {"relayed": (True, False), "reruns_lost": (True, True)}
    expected["parameters"] = of_task.task.signature, None
    for name in ("by_name", "doubtful_names", "edited", "renewal"):
        expected[name] = getattr(of_task.task, name), None
    for name, values in expected.items():
        with pytest.warns(DeprecationWarning, match=f"Kind.{name} is deprecated"):
            assert (getattr(of_task, name), getattr(other, name)) == values


def test_the_attributes_that_moved_to_the_task_are_still_arguments(durable_app):
    of_task, other = declaration.kind_of(task_of(durable_app)), operation("ship")(ship).kind
    with pytest.warns(DeprecationWarning, match="is deprecated"):  # noqa: PT031
        assert not replace(of_task, reruns_lost=False).task.reruns_lost
        assert replace(other, relayed=True).runs_on_celery_worker
        assert replace(other, relayed=False, parameters=None).task is None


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
