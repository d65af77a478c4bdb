"""What can go wrong only when a ``SubmitView`` serves a Celery task."""

import enum
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, TypedDict

import pytest
from celery import Task
from celery.exceptions import Ignore
from celery.local import Proxy
from django.contrib.auth.models import User
from django.core import checks
from django.urls import path
from rest_framework import serializers

from operations import testing
from operations.api import SubmitView
from operations.celery import make_durable
from operations.models import Operation
from tests.lab.jobs import Operations, Tasks

pytestmark = pytest.mark.slow


class Line(TypedDict):
    price: Decimal
    parts: list[Line]


@pytest.fixture
def tasks(durable_app, database, cache_server):
    return Tasks(durable_app)


def restock(sku: str, quantity: int = 1):
    return [sku, quantity]


def only_message(site, id="operations.E040"):
    (message,) = site.check()
    assert message.id == id
    return message.msg


@pytest.mark.quick
def test_a_base_class_sees_only_new_requests_and_cannot_drop_the_key(tasks, site):
    calls = []

    class Routed(Task):
        def apply_async(self, args=None, kwargs=None, **_dropped):
            calls.append(kwargs)
            super().apply_async(args, kwargs, queue="stock", task_id="chosen")

    site.serve(tasks.declare(for_task={"base": Routed})(restock))
    assert [site.post().json()["task_id"] for _ in range(2)] == ["chosen", "chosen"]
    assert calls == [{"sku": "pen"}]
    assert Operation.objects.values_list("queue", "owner").get() == ("stock", site.user.pk)


def test_a_request_that_is_overtaken_by_another_spelling_is_a_repeat(tasks, site):
    class Overtaken(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            if "quantity" not in kwargs:
                site.post({"quantity": 1})
            return super().apply_async(args, kwargs, **options)

    site.serve(tasks.declare(for_task={"base": Overtaken})(restock))
    assert site.post()["Idempotent-Replayed"] == "true"
    assert Operation.objects.count() == 1


def test_a_skipped_call_is_not_reported_as_accepted(tasks, site, caplog):
    site.serve(tasks.declare(for_task={"apply_async": lambda *_, **__: None})(restock))
    assert site.post().status_code == 500
    assert "has stored no call" in caplog.text


def test_an_exact_repeat_survives_a_change_of_the_defaults(tasks, site):
    task = tasks.declare()(restock)
    for default in (1, 2):
        fields = {"quantity": serializers.IntegerField(default=default)}
        site.serve(task, serializer_class=type("Input", (serializers.Serializer,), fields))
        assert site.post().status_code == 202
    assert [site.post({"quantity": number}).status_code for number in (1, 2)] == [202, 422]


def test_a_key_that_other_code_has_used_is_another_request(tasks, site):
    task = tasks.declare()(restock)
    task.apply_async(["pen"], key="first", owner=site.user)
    site.serve(task)
    assert site.post().status_code == 422


def test_a_type_marker_in_the_input_is_refused(tasks, site):
    @tasks.declare()
    def record(event: dict): ...

    site.serve(record)
    response = site.post({"event": {"items": [{"__type__": "decimal", "__value__": "x"}]}})
    assert list(response.json()["errors"]) == ["event"]
    assert site.post({"event": {"__type__": "order"}}).status_code == 202


def test_an_ignored_result_is_null(tasks, site):
    site.serve(tasks.declare(for_task={"ignore_result": True})(restock))
    site.post()
    testing.drain()
    assert [site.post().json()[name] for name in ("state", "result")] == ["done", None]


def test_a_proxy_of_a_durable_task_can_be_served(tasks, site):
    task = tasks.declare()(restock)
    site.serve(Proxy(lambda: task))
    assert (site.check(), site.post().status_code) == ([], 202)
    testing.drain()
    assert site.post().json()["result"] == ["pen", 1]


def test_a_logged_error_has_no_personal_argument(tasks, site, caplog):
    def check(_request, data):
        raise RuntimeError(f"No mailbox for {data['name']}")

    @tasks.declare(personal=["name"])
    def greet(name: str): ...

    site.serve(greet, check=check)
    assert site.post({"name": "Wilhelmina"}).status_code == 500
    assert "No mailbox" in caplog.text
    assert "Wilhelmina" not in caplog.text


def test_in_eager_mode_the_view_refuses_and_a_key_warns(tasks, site):
    runs = []

    @tasks.declare()
    def count():
        runs.append(1)

    site.serve(count)
    tasks.app.conf.task_always_eager = True
    assert "task_always_eager" in only_message(site, "operations.W040")
    assert (site.post().status_code, runs) == (500, [])
    count.apply_async(key=None)
    for _ in range(2):
        with pytest.warns(RuntimeWarning, match="ignores its key"):
            count.apply_async(key="one")
    assert len(runs) == 3


def test_the_check_knows_which_annotations_a_message_restores(tasks, site):
    carried = [Line, date | None, Literal["a"], dict[str, Any], Annotated[NewType("Id", int), ""]]
    refused = [Any, User, timedelta, set[int], list[User], dict[int, str], enum.Enum("Size", "S")]
    for number, hint in enumerate(carried + refused):

        def take(value: hint): ...

        take.__name__ = f"take_{number}"
        site.serve(tasks.declare()(take))
        if hint in carried:
            assert site.check() == []
        else:
            assert "serializer_class" in only_message(site)


@pytest.mark.quick
def test_the_check_refuses_parameters_that_a_client_must_not_set(tasks, site):
    def untyped(sku): ...
    def variable(**more: int): ...
    def positional(sku: str, /): ...
    def claiming(claim: str): ...

    for function in (untyped, variable, positional, claiming):
        site.serve(tasks.declare()(function))
        assert "serializer_class" in only_message(site)
        assert site.post().status_code == 500
    assert not Operation.objects.exists()


@pytest.mark.quick
def test_the_check_compares_a_serializer_with_the_parameters(tasks, site):
    @tasks.declare()
    def order(sku, quantity): ...

    def serve(**fields):
        site.serve(order, serializer_class=type("Input", (serializers.Serializer,), fields))

    serve(amount=serializers.IntegerField(source="quantity"))
    assert site.check() == []
    serve(validate=lambda *_: {"quantity": 1})
    assert site.check() == []
    serve(quantity=serializers.IntegerField(required=False))
    assert "needs the argument 'quantity'" in only_message(site)
    serve(quantity=serializers.IntegerField(), note=serializers.CharField())
    assert "'note' of Input is no keyword parameter" in only_message(site)
    serve(quantity=serializers.FileField())
    assert "takes a file" in only_message(site)
    serve(quantity=serializers.DurationField())
    assert "Pass seconds" in only_message(site)


def test_the_check_refuses_what_is_no_durable_task(tasks, site):
    task = tasks.declare()(restock)
    make_durable(tasks.app, exclude=[task.name])
    for kind, fix in [
        (task, "make_durable()"),
        (f"celery:{task.name}", "make_durable()"),
        (task.s(), "not a signature"),
        (restock, "kind takes an @operation"),
        ("misspelt", "There is no kind"),
    ]:
        site.serve(kind)
        assert fix in only_message(site)
    assert "operations.E040" in [each.id for each in checks.run_checks(tags=[checks.Tags.urls])]


def test_the_check_leaves_a_kind_alone_that_depends_on_the_request(site):
    class ByRequest(SubmitView):
        def get_kind(self):
            return self.request.kind

    site.serve("", ByRequest)
    assert site.check() == []


@pytest.mark.parametrize("method", ["__init__", "setup", "dispatch", "initial"])
def test_the_check_leaves_a_view_alone_that_prepares_itself(site, method):
    def choose_kind(*_, **__):
        pytest.fail("This code may need the database, and checks run before migrate.")

    site.serve("export.{format}", type("Export", (SubmitView,), {method: choose_kind}))
    assert site.check() == []


def test_the_serializer_class_of_a_later_mixin_is_not_hidden():
    class Mixin:
        serializer_class = serializers.Serializer

    class Mixed(SubmitView, Mixin):
        pass

    assert Mixed.serializer_class is serializers.Serializer


def test_the_check_mentions_a_serializer_that_an_operation_ignores(site):
    site.serve(Operations().declare()(restock), serializer_class=serializers.Serializer)
    assert "no effect" in only_message(site, "operations.I041")
    assert not site.check()[0].is_serious(checks.WARNING)


class OwnKeys(SubmitView):
    def get_scope(self, _request):
        return "bulk"


@pytest.mark.parametrize(
    ("view", "quantity", "is_warned", "calls"),
    [(SubmitView, 50, True, 1), (OwnKeys, 50, False, 2), (SubmitView, 1, False, 1)],
)
def test_the_check_warns_of_endpoints_that_differ_by_a_constant(
    tasks, site, view, quantity, is_warned, calls
):
    def ordering(quantity):
        fields = {
            "quantity": serializers.HiddenField(default=quantity),
            "sku": serializers.HiddenField(default=lambda: "pen"),
        }
        return type("Order", (serializers.Serializer,), fields)

    task = tasks.declare()(restock)
    site.urlpatterns = [
        path("stock/one", SubmitView.as_view(kind=task, serializer_class=ordering(1))),
        path("stock/bulk", view.as_view(kind=task, serializer_class=ordering(quantity))),
    ]
    warnings = [(each.id, "get_scope()" in each.hint) for each in site.check()]
    assert warnings == [("operations.W044", True)] * is_warned
    assert len({site.post(sku=route).json()["id"] for route in ("one", "bulk")}) == calls


def test_a_base_class_may_supply_an_argument_that_the_serializer_lacks(tasks, site):
    class WithUser(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, kwargs | {"user": 7}, **options)

    @tasks.declare(for_task={"base": WithUser})
    def audit(sku, user):
        return [sku, user]

    site.serve(audit, serializer_class=serializers.Serializer)
    assert site.check() == []
    site.post()
    testing.drain()
    assert site.post().json()["result"] == ["pen", 7]


@pytest.mark.parametrize("option", ["resource", "unique"])
def test_a_base_class_may_add_a_keyword_that_it_removes_in_the_worker(tasks, site, option):
    class WithUser(Task):
        typing = False

        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, kwargs | {"user": 7}, **options)

        def __call__(self, *args, user, **kwargs):
            return [user, *super().__call__(*args, **kwargs)]

    task = tasks.declare(for_task={"base": WithUser}, **{option: "stock:{sku}"})(restock)
    site.serve(task)
    site.post()
    called = task.delay("ink")
    testing.drain()
    assert (site.post().json()["result"], called.get()) == ([7, "pen", 1], [7, "ink", 1])


@pytest.mark.parametrize(
    ("state", "meta"),
    [
        ("FAILURE", {"reason": "sesame"}),
        ("BROKEN", OSError("sesame")),
        ("PROGRESS", {"file": "sesame"}),
    ],
)
def test_a_client_reads_no_meta_in_the_progress(tasks, site, state, meta):
    @tasks.declare(for_task={"bind": True})
    def locate(self):
        self.update_state(state=state, meta=meta)
        raise Ignore

    site.serve(locate)
    status = site.post()["Location"]
    testing.drain(raise_errors=False)
    assert "sesame" in str(Operation.objects.get().progress)
    for response in site.get(status), site.post(), site.get("/api/operations"):
        assert b"sesame" not in response.content
    assert site.get(status).json()["progress"] == {"done": 0, "total": None, "message": state}


def test_a_request_without_the_header_of_its_scope_gets_400(tasks, site):
    class PerCompany(SubmitView):
        def get_scope(self, request):
            return request.headers["X-Company"]

    site.serve(tasks.declare()(restock), PerCompany)
    refusal = site.post({"quantity": 1})
    assert (refusal.status_code, refusal.json()["detail"]) == (400, "The request names no scope.")
    assert site.post({"quantity": 1}, HTTP_X_COMPANY="a").status_code == 202
