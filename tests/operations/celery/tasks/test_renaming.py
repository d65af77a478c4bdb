"""A renamed task keeps its idempotency keys, whenever the project registers the old name."""

import pytest
from rest_framework.test import APIRequestFactory, force_authenticate

from operations.api import SubmitView
from operations.celery.tasks import declaration
from operations.models import Operation
from tests.lab.durable.bulk_runs import command

pytestmark = pytest.mark.slow


def ship(order_id: int):
    return order_id


def call(task, user):
    task.apply_async([7], key="order-7")


def post(task, user):
    request = APIRequestFactory().post(
        "/ship", {"order_id": 7}, format="json", headers={"Idempotency-Key": "order-7"}
    )
    force_authenticate(request, user)
    assert SubmitView.as_view(kind=task)(request).status_code == 202


@pytest.mark.quick
@pytest.mark.parametrize("send", [call, post])
@pytest.mark.parametrize(("has_alias", "calls"), [(True, 1), (False, 2)])
def test_an_alias_counts_although_the_task_was_declared_before(
    durable_app, database, admin_user, send, has_alias, calls
):
    """That is the order if a receiver of ``on_after_finalize`` adds the alias."""
    send(durable_app.task(name="shop.old", shared=False)(ship), admin_user)
    del durable_app.tasks["shop.old"]
    renamed = durable_app.task(name="shop.new", shared=False)(ship)
    declaration.declare_all(durable_app.tasks)
    if has_alias:
        durable_app.tasks["shop.old"] = renamed
    send(renamed, admin_user)
    assert Operation.objects.count() == calls


def test_a_plain_function_among_the_tasks_breaks_no_call(durable_app, database, monkeypatch):
    monkeypatch.setitem(durable_app.tasks, "stub", ship)
    call(durable_app.task(name="shop.new", shared=False)(ship), None)
    assert Operation.objects.count() == 1


def test_a_task_with_an_alias_is_listed_once(durable_app, database):
    durable_app.tasks["shop.old"] = durable_app.task(name="shop.new", shared=False)(ship)
    assert command("tasks", "describe").count("shop.new: durable") == 1
